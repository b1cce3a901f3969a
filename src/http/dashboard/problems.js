// @ts-check
// The explanation of a problem. It quotes table names and other servers' responses, so it only becomes text nodes.

import { h, withTimes } from "./dom.js";
import { scopedCommand } from "./scope.js";

/**
 * Returns `text` with its times in the reader's time zone, and with what is between backticks as code.
 * @param {string} text
 */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? h("code", {}, scopedCommand(part)) : withTimes(part)));
}

/**
 * Returns what follows a problem's headline: its list and advice if it has a list, and otherwise its detail.
 * @param {{ detail: string, items: string[], advice: string }} problem
 */
export function explanation({ detail, items, advice }) {
  const sentence = items.length > 0 ? advice : detail;
  const list = items.map((item) => h("li", {}, prose(item)));
  return [
    list.length > 0 && h("ul", { class: "items" }, list),
    sentence !== "" && h("span", { class: "detail" }, prose(sentence)),
  ];
}
