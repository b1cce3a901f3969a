// @ts-check
// The banner that says that the page is out of date, and the message about the latest action.

const MESSAGE_TIME = 8000;

const banner = /** @type {HTMLElement} */ (document.getElementById("lost"));
const message = /** @type {HTMLElement} */ (document.getElementById("said"));
let messageTimer = 0;

/**
 * Shows a message for a few seconds.
 * @param {string} text
 */
export function say(text, isBad = false) {
  message.textContent = text;
  message.className = isBad ? "bad" : "good";
  clearTimeout(messageTimer);
  messageTimer = setTimeout(() => {
    message.textContent = "";
  }, MESSAGE_TIME);
}

/**
 * Says why the page is out of date, and dims it. An empty text ends that.
 * @param {string} text
 */
export function warnOutdated(text) {
  banner.hidden = text === "";
  // A screen reader announces every change of the text.
  if (banner.textContent !== text) banner.textContent = text;
  document.body.classList.toggle("stale", text !== "");
}

/** Moves the banner and the message into the topmost dialog, which covers everything else, or back to the page. */
export function raiseNotices() {
  const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
  if (dialog) dialog.prepend(banner);
  else document.querySelector("header")?.after(banner);
  (dialog ?? document.body).append(message);
}
