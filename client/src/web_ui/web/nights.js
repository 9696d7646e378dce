// The strip that shows the result of each of the last 30 nightly backups.
/** @import { Activity } from "./types" */
import { count, fill, make, part } from "./dom.js";

const NIGHTS = 30;
const DAYS = new Intl.DateTimeFormat(undefined, { weekday: "short", day: "numeric", month: "short" });

let shown = "";

/** @param {Activity} activity */
export function showNights({ good_ms: good, since_ms: since, runs }) {
  // A journal from an older release has only its last few runs.
  const times = [...good, ...runs.filter(({ outcome }) => outcome === "done").map((run) => run.begun_ms)];
  const midnight = (/** @type {number} */ ago) => new Date().setHours(-24 * ago, 0, 0, 0);
  const nights = Array.from({ length: NIGHTS }, (_, at) => {
    const start = midnight(NIGHTS - 1 - at);
    const end = midnight(NIGHTS - 2 - at);
    const isDue = start > since && end < Date.now();
    const state = times.some((ms) => start <= ms && ms < end) ? "saved" : isDue ? "missed" : "";
    return { className: state, title: `${DAYS.format(start)}: ${state === "saved" ? "backed up" : "no backup"}` };
  });
  if (JSON.stringify(nights) === shown) return;
  shown = JSON.stringify(nights);
  part("nights").replaceChildren(...nights.map((night) => make("span", night)));
  const number = (/** @type {string} */ state) => nights.filter(({ className }) => className === state).length;
  fill("nights-text", `${count(number("saved"), "night")} with a backup, ${number("missed") || "none"} missed`);
}
