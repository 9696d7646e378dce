// What a set-up has left to do or to know, in its order. After a theft, these are the steps that remain.
/** @import { Message, Role } from "./types" */
import { fill, folded, make, part, told } from "./dom.js";
import { remedyButtons } from "./problems.js";

/** They outlast a reload, and go when the page is locked. @type {Message[]} */
let remaining = JSON.parse(sessionStorage.getItem("remaining") ?? "[]");

/**
 * The messages with plain sentences, and after them all prose in one fold.
 * @param {Message[]} messages
 * @param {(message: Message) => Node} show
 */
export function sorted(messages, show) {
  const prose = messages.filter(({ plain }) => !plain).map(({ text }) => text);
  return [...messages.filter(({ plain }) => plain).map(show), ...(prose.length > 0 ? [folded(prose.join("\n"))] : [])];
}

/**
 * The steps with a button come first. One that has shut its machine out is done.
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
 * They stay through the errands that their buttons start, until the member has dismissed them.
 * @param {Message[]} messages
 */
export function remember(messages) {
  remaining = messages;
  sessionStorage.setItem("remaining", JSON.stringify(messages));
  showRemaining({ hasNode: false, governs: false }, []);
}

part("arrived-done").onclick = () => remember([]);
