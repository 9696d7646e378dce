// The answers of clusters that are too large to start. The test compares their shape with a real node's.
import { createHash } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";

const [GIB, HOUR_MS, NOW] = [2 ** 30, 3_600_000, Date.UTC(2026, 5, 1, 18)];
const NAMES = ["attic", "barn", "cellar", "desk", "garage", "kitchen", "loft"];
const ZONES = ["harbour", "hill", "old town", "school", "valley", "workshop"];
const VERDICTS = {
  yes: {
    lead: "Yes,",
    reason: 'and repair puts back what was on the disk of "barn-1": 40 minutes left.',
    advice: null,
    may_fail: 2,
  },
  careful: {
    lead: "Careful:",
    reason: "one more machine may fail, after that 3 GB of two vaults cannot be read.",
    advice: "Repair needs room: ask for more space.",
    may_fail: 1,
  },
};

const id = (seed) => createHash("sha256").update(`${seed}`).digest("hex");
const share = (seed, whole) => Math.floor((parseInt(id(seed).slice(0, 2), 16) / 300) * whole);
const list = (length, item) => Array.from({ length }, (_, at) => item(at));

export function answers(machines, answer) {
  const members = list(machines, (at) => {
    const name = `${NAMES[at % NAMES.length]}-${at}`;
    const state = { 1: "lost", 5: "full", 33: "excluded", 34: "leaving" }[at] ?? (at % 60 === 9 ? "away" : "up");
    return {
      id: id(at), name, label: `"${name}"`, zone: ZONES[at % ZONES.length], state, software: "0.1.0",
      used_bytes: state === "full" ? 500 * GIB : share(at, 500 * GIB), capacity_bytes: 500 * GIB,
      reached: ["lost", "away"].includes(state) ? null : at % 3 ? "direct" : "relayed",
    };
  });
  const isSafe = answer === "yes";
  const [reason, predicate] = isSafe ? ["repairing", "are being repaired"] : ["full", "find no nodes with room"];
  const { lead, reason: why, ...verdict } = VERDICTS[answer];
  const cluster = {
    cluster: id("cluster"), node: id(0), age_ms: 900, majority: true, members,
    verdict: { answer, text: `${lead} ${why}`, ...verdict }, headline: { lead, reason: why },
    room: { scheme: "3+5", bytes: machines * 90 * GIB, limit: isSafe ? null : "the 200 MB of attic limit the room" },
    capacity_bytes: machines * 500 * GIB, used_bytes: members.reduce((sum, member) => sum + member.used_bytes, 0),
    stripes_by_spare: [0, isSafe ? 0 : 192, 4100, 61_000], at_risk_bytes: isSafe ? 0 : 3 * GIB, unreadable_bytes: 0,
    repair: {
      left_ms: isSafe ? 2_400_000 : 0,
      reasons: [{ reason, stripes: 192, bytes: 3 * GIB, predicate }],
    },
    vaults: list(machines / 3, (at) =>
      ({ vault: id(`vault ${at}`), used_bytes: share(at, 900 * GIB), quota_bytes: at % 2 ? null : 900 * GIB })),
    shares: list(isSafe ? machines / 3 : 0, (at) => ({
      name: `member ${at}`, given_bytes: 1500 * GIB, taken_bytes: share(at, 900 * GIB),
      allowed_bytes: 1000 * GIB, days_left: at === 1 ? 20 : null,
    })),
  };
  const activity = {
    problems: [{ kind: "damaged_shards", text: "This node has found 1 damaged shard.", unhealthy: false }],
    disk: { used_bytes: members[0].used_bytes, trash_bytes: 2 * GIB, capacity_bytes: 500 * GIB, full: false },
    scrub: { progress: 0.62, damaged: 1 }, audits: { passed: 1840, failed: 0, unanswered: 12 }, reached: "direct",
    hours: list(48, (at) => ({
      start_ms: NOW - (47 - at) * HOUR_MS, in_bytes: share(at, at % 24 < 6 ? 4 * GIB : GIB), out_bytes: share(-at, GIB),
      scrubbed_bytes: at % 24 < 14 ? GIB : 0, audits: 40, used_bytes: (111 + at) * GIB,
    })),
    events: list(100, (at) => ({
      time_ms: NOW - at * 1_700_000, level: { 1: "warn", 4: "error" }[at] ?? "info",
      text: `The machine ${members[at % machines].label} is ${{ 1: "lost", 4: "excluded" }[at] ?? "back"}.`,
    })),
  };
  return { cluster, activity };
}

// Every path to a value, with its type, such as ".members[].zone: string". A null has no type.
export function shape(value, path = "") {
  if (value === null) return [path];
  if (typeof value !== "object") return [path, `${path}: ${typeof value}`];
  const step = (key) => (Array.isArray(value) ? "[]" : `.${key}`);
  return Object.entries(value).flatMap(([key, inner]) => shape(inner, path + step(key)));
}

// Serves a real node's files and headers, with `answers` as the API. A string stands for the reason of a 503: a
// node's ends with a newline, and a proxy's does not.
export async function serve(node, answers) {
  const [served, files] = [{ answers }, {}];
  const server = createServer(async ({ url }, response) => {
    if (!url.startsWith("/api/")) {
      const [real, text] = await (files[url] ??= node.get(url).then(async (real) => [real, await real.text()]));
      response.writeHead(real.status, Object.fromEntries(real.headers)).end(text);
    } else if (typeof served.answers === "string") {
      response.writeHead(503, served.answers.endsWith("\n") ? { "retry-after": "1" } : {}).end(served.answers);
    } else response.end(JSON.stringify(served.answers[url.split("/").at(-1)]));
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return Object.assign(served, { url: `http://127.0.0.1:${server.address().port}/` });
}
