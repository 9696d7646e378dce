// The mail server's three fields. The settings keep them as one address, and the page gets that without its password.
import { typed } from "./dom.js";

const server = typed("smtp", HTMLInputElement);
const user = typed("smtp-user", HTMLInputElement);
const password = typed("smtp-password", HTMLInputElement);

/** @param {string} text */
const escaped = (text) => encodeURIComponent(text).replaceAll("*", "%2A");

/** @param {string} text */
function unescaped(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/**
 * Fills the fields. Returns a function that reads them, for which the sender is the usual user.
 * @param {string} address
 * @returns {(sender: string) => string}
 */
export function showMailServer(address) {
  const [, scheme = "", login, host = ""] = /^(?:smtp:\/\/|(smtps:\/\/))?(?:([^:]*):\*{3}@)?(.*)$/is.exec(address) ?? [];
  const shown = [scheme + host, unescaped(login ?? "")];
  [server.value = "", user.value = ""] = shown;
  [password.value, password.placeholder] = ["", login === undefined ? "" : "as before"];
  return (sender) => {
    const [place, name] = [server.value.trim(), user.value.trim()];
    if (!password.value && place === shown[0] && name === shown[1]) return address;
    if (!place || (!name && !password.value)) return place;
    const [, start = "smtp://", rest] = /^(smtps?:\/\/)?(.*)$/is.exec(place) ?? [];
    return `${start}${escaped(name || sender.replace(/.*<(.*)>.*/s, "$1"))}:${password.value ? escaped(password.value) : "***"}@${rest}`;
  };
}
