// The three fields for the mail server. The settings store them as one URL, which arrives here without its password.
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
 * Fills the fields, and returns a function that reads them. The user name defaults to the sender.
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
