// The members with their machines, and what this member may do about them.
/** @import { Errand, Machine, Member, Role, Status } from "./types" */
import { call } from "./agent.js";
import { attempt, fill, make, part, size, span, typed } from "./dom.js";
import { askAgain, errandButton } from "./errand.js";

const STATES = new Map([["up", "on"], ["full", "on, but full"], ["leaving", "leaving"], ["excluded", "not trusted"]]);

/** Only the hour of a sighting is kept. */
const RECENT_MS = 7_200_000;

const tells = typed("tells-club", HTMLInputElement);
const ago = (/** @type {number} */ ms) => `${span((Date.now() - ms) / 1000)} ago`;
const idsOf = (/** @type {Machine[]} */ machines) => machines.map(({ id }) => id);

/** @param {[boolean, string, Errand, string?][]} offers */
const buttons = (offers) => offers.filter(([may]) => may).map(([, label, errand, long]) => errandButton(label, errand, "club-said", long));

/**
 * @param {Machine} machine
 * @param {boolean} mayRetire
 */
function machineLine({ id, name, state, used_bytes: used, capacity_bytes: capacity, invites, vetted, seen_ms: seen }, mayRetire) {
  const label = name ?? "A machine";
  const facts = [
    STATES.get(state) ?? (seen === null ? "off" : `off, last seen ${Date.now() - seen < RECENT_MS ? "in the last two hours" : ago(seen)}`),
    STATES.has(state) && `${size(used)} of ${size(capacity)} used`,
    invites && "can invite",
    state === "lost" ? "the club goes on without it" : !vetted && "new",
  ];
  const dot = make("span", { className: `dot ${state}` });
  const retire = buttons([[mayRetire && state === "away", "Retire…", { do: "remove", machines: [id], vaults: [] }, `Retire ${label}`]]);
  return make("li", {}, make("div", {}, dot, make("bdi", {}, label), make("small", {}, facts.filter(Boolean).join(" · "))), ...retire);
}

/**
 * @param {Member} member
 * @param {Status} status
 * @param {Role} role
 */
function memberLine({ name, own, last_backup_ms: ms, nodes, vaults }, { shares }, { governs }) {
  const account = shares?.find((it) => it.name === name);
  const person = make("div", {},
    make("b", {}, make("bdi", {}, own ? `${name} (you)` : name)),
    make("small", {}, account ? `Gives ${size(account.given_bytes)}, takes ${size(account.taken_bytes)}` : ""),
    make("small", {}, ms === null ? "No backup is known" : `Last backup ${ago(ms)}`));
  const machines = nodes.map((machine) => machineLine(machine, governs && (own || nodes.length > 1)));
  const remove = buttons([[governs && !own, "Remove…", { do: "remove", machines: idsOf(nodes), vaults }, `Remove ${name}`]]);
  return make("li", {}, person, make("ul", { className: "lines" }, ...machines), make("p", {}, ...remove));
}

/**
 * @param {Status} status
 * @param {Role} role
 */
export function showClub(status, role) {
  const club = status.club.filter(({ vaults, nodes }) => vaults.length > 0 || nodes.some(({ state }) => state !== "lost"));
  const { governs, hasNode } = role;
  const newcomers = club.flatMap(({ nodes }) => nodes).filter(({ vetted, state }) => !vetted && state !== "lost");
  const members = club.map((member) => memberLine(member, status, role));
  fill("club", ...(members.length > 0 ? members : [make("li", {}, "No machine answers now.")]));
  // The same label can stand for other machines by now.
  if (part("club-actions").dataset.newcomers !== idsOf(newcomers).join()) fill("club-actions");
  part("club-actions").dataset.newcomers = idsOf(newcomers).join();
  fill("club-actions", ...buttons([
    [governs, "Invite a friend", { do: "invite" }],
    [governs && newcomers.length > 0, "Confirm the newcomers", { do: "confirm", machines: idsOf(newcomers) }],
    [governs && club.length > 2, "Choose safety or room", { do: "scheme" }],
    [governs && club.length > 1, "Hand the club over", { do: "hand-over" }],
  ]));
  fill("own-actions", ...buttons([
    [hasNode, "Give more or less space", { do: "space" }],
    [hasNode, "Move to another disk", { do: "move" }],
    [hasNode, "Set the address", { do: "address" }],
    [hasNode && !governs, "Take the club over", { do: "take-over" }],
    [!hasNode, "Give space", { do: "join-again" }],
    [true, "Leave the club", { do: "leave" }],
  ]));
  tells.checked = club.some((member) => member.own && member.tells_club);
}

tells.onchange = () => attempt("club-said", async () => {
  await call("choose", { tells_club: tells.checked });
  askAgain();
});
