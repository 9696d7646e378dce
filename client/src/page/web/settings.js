// The form of the settings, and the devices.
/** @import { Devices, Saved, Settings } from "./types" */
import { call } from "./agent.js";
import { agrees, attempt, date, fill, make, part, told, typed } from "./dom.js";
import { errandButton } from "./errand.js";
import { showTree } from "./folders.js";
import { showMailServer } from "./mail.js";

const every = typed("every", HTMLSelectElement);
const patterns = typed("patterns", HTMLTextAreaElement);
const kinds = [...part("kinds").querySelectorAll("input")];
const upload = typed("upload", HTMLInputElement);
const download = typed("download", HTMLInputElement);
const words = typed("words", HTMLInputElement);

/**
 * Each named input, with the place of its value. "keep.days" is `settings.keep.days`.
 * @param {Settings} settings
 */
function fields(settings) {
  return [...part("form").querySelectorAll("input")].filter((input) => input.name).map((input) => {
    const [section, key = input.name] = input.name.split(".");
    return { input, key, table: section === "keep" || section === "notify" ? settings[section] : settings };
  });
}

/** @param {Saved} saved */
async function show({ settings, selection, why, may_thin: mayThin }) {
  for (const { input, key, table } of fields(settings)) {
    if (input.type === "checkbox") input.checked = table[key] === true;
    else input.value = String(table[key]);
  }
  const mailServer = showMailServer(String(settings.notify.smtp));
  every.value = String(settings.every);
  if (!every.value) every.add(new Option(`every ${settings.every}`, String(settings.every), true, true));
  [part("thinning").hidden, part("no-thinning").hidden, part("selection").hidden] = [!mayThin, mayThin, !selection];
  fill("by-hand", ...(why ? ["The folders cannot be chosen here. ", ...told(why)] : []));
  part("form").onsubmit = ({ submitter }) => attempt("settings-said", async () => {
    for (const { input, key, table } of fields(settings)) {
      table[key] = input.type === "checkbox" ? input.checked : input.type === "number" ? input.valueAsNumber : input.value.trim();
    }
    [settings.every, settings.notify.smtp] = [every.value, mailServer(String(settings.notify["mail-from"] || settings.notify.mail))];
    const lines = patterns.value.split("\n").filter((line) => line.trim());
    const ticked = kinds.filter((box) => box.checked).map((box) => box.value);
    const changed = selection && { ...selection, patterns: lines, kinds: ticked, upload: upload.value, download: download.value };
    await show(await call("save", { settings, selection: changed }));
    isChanged = false;
    const tests = submitter?.id === "test" ? await call("test-notices", {}) : [];
    return ["Saved.", ...tests.flatMap((test) => ["\n", ...told(test)])];
  }, "Saving…");
  if (!selection) return;
  [patterns.value, upload.value, download.value] = [selection.patterns.join("\n"), selection.upload, selection.download];
  for (const box of kinds) box.checked = selection.kinds?.includes(box.value) === true;
  await showTree(selection);
}

/** @param {Devices} known */
function showDevices({ devices, may_change: mayChange, needs_words: needsWords }) {
  [part("device-form").hidden, part("words-field").hidden, words.value] = [!mayChange, !needsWords, ""];
  const lines = devices.map(({ name: id, revoked, own, writes, deletes, since_ms: ms }) => {
    const name = id.replace(/^machine:(.+)-[0-9a-f]{8}$/, "$1");
    const may = deletes ? "do everything" : writes ? "read and back up" : "read";
    const about = revoked ? "Shut out of your backups." : `${own ? "This computer. " : ""}It may ${may}, since ${date(ms)}.`;
    const onclick = () => attempt("devices-said", async () => {
      if (!(await agrees(`Shut ${name} out? It can then neither read nor back up. Its backups stay.`, "Shut it out"))) return "";
      showDevices(await call("revoke", { name: id, words: words.value }));
      return `${name} is shut out.`;
    });
    const button = make("button", { onclick, ariaLabel: `Shut out ${name}`, hidden: revoked || own || !mayChange }, "Shut out");
    return make("li", {}, make("div", {}, make("bdi", {}, name), make("small", {}, about)), button);
  });
  fill("devices", ...lines, make("li", {}, "Any computer with the words of your recovery sheet."));
}

let isChanged = false;
part("form").oninput = () => {
  isChanged = true;
  attempt("settings-said", async () => "Not saved yet.", "Not saved yet.");
};

export function showSettings() {
  if (!isChanged) attempt("settings-said", async () => show(await call("settings", {})));
  attempt("devices-said", async () => showDevices(await call("devices", {})), "Asking the machines…");
}

for (const id of ["form", "device-form"]) part(id).addEventListener("submit", (event) => event.preventDefault());
part("device-form").onsubmit = () => attempt("devices-said", async () => {
  const token = await call("add-device", { name: typed("device-name", HTMLInputElement).value, words: words.value });
  showDevices(await call("devices", {}));
  return `Whoever has this code can read all your backups. On the new computer, choose “This is another computer of mine”, and paste it:\n${token}`;
}, "Adding…");
fill("new-words", errandButton("Move to new words…", { do: "new-words" }, "devices-said"));
fill("uninstall", errandButton("Remove Potluck from this computer…", { do: "uninstall" }, "devices-said"));
