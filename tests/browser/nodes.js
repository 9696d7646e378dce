// Real nodes on loopback, in a folder that is removed at the end.
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as pause } from "node:timers/promises";

export const PATIENCE_MS = 90_000;
export const folder = mkdtempSync(join(tmpdir(), "potluck-page-"));

const program = resolve(process.argv[2] ?? "target/release/potluck");
// An agent must not find this machine's buses.
const buses = { DBUS_SYSTEM_BUS_ADDRESS: `unix:path=${folder}/bus`, DBUS_SESSION_BUS_ADDRESS: `unix:path=${folder}/bus` };
const place = { cwd: folder, env: { PATH: process.env.PATH, HOME: folder, POTLUCK_HOME: join(folder, "keys"), ...buses } };
const children = [];

process.on("exit", () => {
  children.forEach((child) => child.kill("SIGKILL"));
  rmSync(folder, { recursive: true, maxRetries: 5 });
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

export const run = (command, ...words) =>
  execFileSync(command, words, { ...place, stdio: "pipe", encoding: "utf8", timeout: PATIENCE_MS }).trim();
export const potluck = (...words) => run(program, ...words);

// Repeats `attempt` until it does not throw.
export async function eventually(attempt) {
  for (const end = Date.now() + PATIENCE_MS; ; await pause(100)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
  }
}

// Founds a cluster in the folder `data`, or joins the cluster of the folder `founder`.
export function setUp(data, name, zone, founder) {
  const invite = founder && potluck("node", "invite", "--data", founder, "--zone", zone);
  const how = invite ? ["join", invite] : ["init", "--zone", zone];
  potluck("node", ...how, "--data", data, "--name", name, "--capacity", "1GiB", "--listen", "127.0.0.1:0");
}

export async function start(data) {
  const child = spawn(program, ["node", "run", "--data", data, "--http", "127.0.0.1:0"], { ...place, stdio: "ignore" });
  child.unref();
  children.push(child);
  const { http } = await eventually(() => JSON.parse(potluck("node", "status", "--data", data, "--json")));
  const get = (path) => fetch(`http://${http}${path}`, { signal: AbortSignal.timeout(PATIENCE_MS) });
  const api = async (name) => (await get(`/api/v1/${name}`)).json();
  return { child, url: `http://${http}/`, port: http.split(":")[1], get, api };
}
