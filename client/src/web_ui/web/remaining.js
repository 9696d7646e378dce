// Shows the warnings and open steps that a setup leaves behind, in order. After a theft, these are the steps to take.
/** @import { Message, Role } from "./types" */
import { fill, folded, make, part, told } from "./dom.js";
import { remedyButtons } from "./problems.js";

/** They outlast a reload, and go when the page is locked. @type {Message[]} */
let remaining = JSON.parse(sessionStorage.getItem("remaining") ?? "[]");

/**
 * Renders the messages that have plain sentences, followed by all other text in one collapsed block.
 * @param {Message[]} messages
 * @param {(message: Message) => Node} show
 */
export function sorted(messages, show) {
  const prose = messages.filter(({ plain }) => !plain).map(({ text }) => text);
  return [...messages.filter(({ plain }) => plain).map(show), ...(prose.length > 0 ? [folded(prose.join("\n"))] : [])];
}

/**
 * The steps with a button come first. A step whose node is already evicted is done.
 * @param {Role} role
 * @param {string[]} evicted
 */
export function showRemaining(role, evicted) {
  const open = remaining.filter(({ remedy }) => !evicted.includes(remedy?.target ?? ""));
  open.sort((one, other) => Number(!one.remedy) - Number(!other.remedy));
  const steps = sorted(open, (message) => make("div", {}, ...told(message), " ", ...remedyButtons(message.remedy, role)));
  part("arrived").hidden = !open.some(({ plain }) => plain);
  fill("remaining", ...steps.map((step) => make("li", {}, step)));
}

/**
 * The steps stay visible during the actions that their buttons start, until the user dismisses them.
 * @param {Message[]} messages
 */
export function remember(messages) {
  remaining = messages;
  sessionStorage.setItem("remaining", JSON.stringify(messages));
  showRemaining({ hasNode: false, governs: false }, []);
}

part("arrived-done").onclick = () => remember([]);
