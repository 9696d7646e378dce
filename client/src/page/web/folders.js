// This machine's folders: the tree for ticking them, and the dialog for choosing one.
/** @import { Selection } from "./types" */
import { call } from "./agent.js";
import { attempt, decide, fill, make, part, plainButton, queue, size } from "./dom.js";

const inTurn = queue(2);

/**
 * @param {string} folder
 * @param {string} name
 */
const joined = (folder, name) => `${folder.replace(/\/$/, "")}/${name}`;
/**
 * @param {string} path
 * @param {string} folder
 */
const isWithin = (path, folder) => joined(path, "").startsWith(joined(folder, ""));

/** The folder that the user picks, if any. */
export async function chooseFolder() {
  let here = "";
  const go = (/** @type {string | undefined} */ wanted) => attempt("chooser-said", async () => {
    const { path, names } = await call("folders", { path: wanted });
    fill("chooser-path", (here = path));
    const line = (/** @type {string} */ text, /** @type {string} */ to) => make("li", {}, plainButton(() => go(to), text));
    const up = path === "/" ? [] : [line("↑ The folder above", path.replace(/\/[^/]*$/, "") || "/")];
    const below = names.filter((name) => !name.startsWith(".")).map((name) => line(name, joined(path, name)));
    part("chooser-list").replaceChildren(...up, ...below);
    part("chooser-list").focus();
  });
  await go(undefined);
  return (await decide("chooser")) ? here : "";
}

/**
 * Shows the tree. Each tick changes the selection.
 * @param {Selection} selection
 */
export async function showTree(selection, tree = part("tree"), said = "settings-said") {
  const paint = () => {
    for (const box of tree.querySelectorAll("input")) {
      const covers = (/** @type {string[]} */ paths) => paths.some((above) => isWithin(box.value, above));
      box.checked = covers(selection.folders) && !covers(selection.skipped);
      box.indeterminate = !box.checked && selection.folders.some((below) => isWithin(below, box.value));
      // A backup does not look into a folder that it leaves out.
      box.disabled = covers(selection.skipped.filter((path) => path !== box.value && selection.folders.some((it) => isWithin(path, it))));
    }
  };
  const tick = (/** @type {string} */ path, /** @type {boolean} */ isOn) => {
    selection.folders = selection.folders.filter((other) => !isWithin(other, path));
    selection.skipped = selection.skipped.filter((other) => !isWithin(path, other));
    const isCovered = selection.folders.some((above) => isWithin(path, above));
    if (isOn !== isCovered) (isOn ? selection.folders : selection.skipped).push(path);
    paint();
  };
  const branch = (/** @type {string} */ path, /** @type {string} */ name, isOpen = false) => {
    const [below, bytes] = [make("ul", {}), make("small", {})];
    const box = make("input", { type: "checkbox", value: path });
    box.onchange = () => tick(path, box.checked);
    const toggle = async () => {
      const opens = opener.ariaExpanded !== "true";
      const names = opens ? (await call("folders", { path })).names : [];
      opener.ariaExpanded = String(opens);
      below.replaceChildren(...names.map((inner) => branch(joined(path, inner), inner)));
      paint();
    };
    const opener = plainButton(() => attempt(said, toggle), "▶");
    Object.assign(opener, { ariaLabel: `Folders in ${name}`, ariaExpanded: "false" });
    // A click would also wipe what the form has just said.
    if (isOpen) toggle().catch((error) => attempt(said, () => Promise.reject(error)));
    if (path !== "/") {
      queueMicrotask(() => inTurn(async () => {
        const found = bytes.offsetParent && (await call("size", { path }).catch(() => null));
        if (found) bytes.textContent = (found.whole ? "" : "over ") + size(found.bytes);
      }));
    }
    return make("li", {}, make("div", {}, opener, make("label", {}, box, make("bdi", {}, name)), bytes), below);
  };
  const { path: home } = await call("folders", {});
  // A drive letter is no path of this tree. It is found below the whole machine.
  const disks = (await call("disks", {})).filter(({ path }) => path.startsWith("/") && !isWithin(home, path));
  const named = selection.folders.filter((path) => !isWithin(path, home) && !disks.some((disk) => disk.path === path));
  const outside = [...named.map((path) => branch(path, path)), ...disks.map(({ path, name }) => branch(path, `The disk ${name}`))];
  tree.replaceChildren(branch(home, "My home folder", true), ...outside, branch("/", "The whole machine"));
  paint();
}
