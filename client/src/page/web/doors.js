// The way into the club: its open addresses, a test of this machine, and a deputy.
import { call } from "./agent.js";
import { attempt, capital, fill, make, part, typed } from "./dom.js";

/** Returns whether this computer has a node. */
export async function showDoors() {
  const { machines, has_node: hasNode } = await call("doors", {}).catch(() => ({ machines: [], has_node: false }));
  part("reach").hidden = !hasNode;
  const open = machines.filter(({ address }) => address !== null);
  fill("doors", ...open.map(({ name, address }) => make("li", {}, make("bdi", {}, name), make("code", {}, address ?? ""))));
  fill("doors-said", open.length > 1 ? "A member who has lost a computer needs one of these addresses. Add them to your recovery sheet."
    : open.length === 1 ? "Only one machine can be reached from outside. If its house is lost, so is the way in: open a second one."
    : "No machine is known to be reachable from outside yet.");
  const candidates = open.filter(({ invites }) => !invites);
  fill("deputy", ...candidates.map(({ id, name }) => make("option", { value: id }, name)));
  return hasNode;
}

/** @param {string} [deputy] */
const examine = (deputy) => attempt("reach-said", async () => {
  const key = typed("club-key", HTMLInputElement);
  const { result: { why, steps, deputy: suggested } } = await call("reach", { deputy, key: key.value });
  key.value = "";
  await showDoors();
  part("deputy-form").hidden = !suggested;
  if (suggested) typed("deputy", HTMLSelectElement).value = suggested;
  return [deputy ? "Your deputy can invite from now on." : `${capital(why)}.`, ...steps].join("\n\n");
}, "Other members try to reach this machine…");

part("reach").onclick = () => examine();
part("deputy-form").onsubmit = (event) => {
  event.preventDefault();
  examine(typed("deputy", HTMLSelectElement).value);
};
