// @ts-check
// What the overview says about the inbox's progress: its lag and its replays.

import { count, number } from "./dom.js";

/**
 * @typedef {object} Replay
 * @property {string} selection
 * @property {number} first_seq
 * @property {number} replayed_seq
 * @property {number} end_seq
 * @property {number} events
 * @property {string} interrupted
 *
 * @typedef {object} Durable An entry of `inbox.durables` in `/v1/status`.
 * @property {string} durable
 * @property {boolean} connected
 * @property {string} reason
 * @property {?number} lag
 * @property {Replay} [replay]
 *
 * @typedef {{ durable: string, selection: string, percent: number, events: number }} ReplayProgress
 */

/** A busy inbox that keeps up has fewer messages in transit, so the headline does not mention them. */
const NOTABLE_LAG = 500;

/**
 * Returns the durables that have a consumer. The others only keep the position of a replaced one.
 * @param {Durable[]} durables
 */
export const inUse = (durables) => durables.filter(({ connected, reason }) => connected || reason !== "");

/**
 * Formats the lag of some durables together.
 * @param {Durable[]} durables
 */
export function lagText(durables) {
  return durables.some(({ lag }) => lag === null) ? "unknown" : number(knownLag(durables));
}

/** @param {Durable[]} durables */
const knownLag = (durables) => durables.reduce((total, { lag }) => total + (lag ?? 0), 0);

/**
 * @param {Durable[]} durables
 * @returns {ReplayProgress[]}
 */
export function runningReplays(durables) {
  return inUse(durables).flatMap(({ durable, replay }) => {
    if (!replay || replay.interrupted) return [];
    const before = replay.first_seq - 1;
    const share = (replay.replayed_seq - before) / Math.max(replay.end_seq - before, 1);
    return [{ durable, selection: replay.selection, percent: Math.floor(100 * share), events: replay.events }];
  });
}

/**
 * Returns the headline and its hint for an inbox that replays or catches up, and otherwise null.
 * @param {Durable[]} durables
 * @returns {?[string, string]}
 */
export function progressHeadline(durables) {
  const [replay] = runningReplays(durables);
  if (replay) {
    const hint = `The replay was started with \`${replay.selection}\`. New events wait in the stream until it ends.`;
    return [`Replaying: inbox ${replay.durable} is at ${replay.percent} %`, hint];
  }
  const lag = knownLag(durables);
  if (lag < NOTABLE_LAG) return null;
  return [`The inbox is ${count(lag, "message")} behind its stream`, "The messages wait in the stream."];
}
