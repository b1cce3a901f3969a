// @ts-check
// What an action has done, in words.

import { number } from "./dom.js";

/**
 * What each state of a row means after an action.
 * @type {Record<string, string>}
 */
const WORDS = {
  pending: "requeued",
  discarded: "discarded",
  done: "processed",
  queued: "queued, not yet applied",
  gone: "no longer waiting",
  dead: "failed again",
  left: "unchanged",
};

/** @param {{ state: string }} row */
export const isUnchanged = ({ state }) => state === "left" || state === "dead";

/**
 * Returns a sentence for each state. It has the first row's reason if the action has not taken effect.
 * @param {{ state: string, detail: string }[]} rows
 */
export function describeRows(rows) {
  const sentences = Object.entries(WORDS).flatMap(([state, words]) => {
    const found = rows.filter((row) => row.state === state);
    if (found.length === 0) return [];
    if (!isUnchanged({ state })) return [`${number(found.length)} ${words}.`];
    const [{ detail }] = found;
    const lead = found.every((row) => row.detail === detail) ? ":" : ", for different reasons. The first:";
    return [`${number(found.length)} ${words}${lead} ${detail}`];
  });
  return sentences.join(" ");
}

/**
 * Describes the result of `pause` or `resume`.
 * @param {{ verb: string, webhook?: string }} order
 * @param {{ relay_paused?: boolean, paused_webhooks?: string[], obeyed?: boolean }} result
 */
export function describePause({ verb, webhook }, { relay_paused, paused_webhooks = [], obeyed }) {
  if (relay_paused) return `Webhook ${webhook} resumed, but publishing is still paused.`;
  if (paused_webhooks.length > 0) return `Publishing resumed. Still paused: ${paused_webhooks.join(", ")}.`;
  if (verb === "resume") return `${webhook ? `Webhook ${webhook}` : "Publishing"} resumed.`;
  if (webhook) return `Webhook ${webhook} is paused${obeyed ? "" : ", but requests in flight may still arrive"}.`;
  return obeyed ? "Publishing is paused." : "Publishing is paused, but events in flight may still be published.";
}
