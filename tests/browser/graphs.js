// One look at the dashboard, for tests/cases/page/graphs.sh: node graphs.js ADDRESS CLUSTER-STATUS [TITLE PATTERN]...
import assert from "node:assert/strict";
import { browser, inspect, open, says } from "./browser.js";

const [address, status, ...expected] = process.argv.slice(2);
const page = await open(address);
const panel = (name) => page.locator("section", { has: page.getByRole("heading", { name, exact: true }) });
const shows = async (title, text) => says(page, await panel(title).getAttribute("id"), text);

try {
  await shows("Is the stored data safe?", JSON.parse(status).safety.text.replaceAll('"', ""));
  while (expected.length > 0) await shows(expected.shift(), new RegExp(expected.shift()));
  await says(page, "panels", /^(?!.*no data)/s);
  await inspect(page, "dashboard", "dark-phone", "light");
  await panel("Space").locator("svg").hover({ position: { x: 5, y: 5 } });
  await shows("Space", /GB\d\d:\d\d.*\d\d:\d\doffered/);
  await page.mouse.move(0, 0);
  // The figures are minutes old, so a week has the same axis.
  const answered = page.waitForResponse("**/panels/604800");
  await page.locator("#period").selectOption("Up to a week");
  const { start, end } = await (await answered).json();
  assert(end - start < 900, `the graphs span ${end - start} s`);
  await shows("Space", /Nowoffered \d+ GB/);

  // One query fails.
  await page.route("**/panels/*", async (route) => {
    const json = await (await route.fetch()).json();
    Object.assign(json.panels[0].targets[0], { result: [], error: "found duplicate series" });
    await route.fulfill({ json });
  });
  await page.locator("#panels:has(svg) section:not(.green)", { hasText: "Not known. Found duplicate series." }).waitFor();

  // The connection stalls, and a minute passes.
  await new Promise((resolve) => page.route("**/panels/*", resolve));
  await page.clock.setFixedTime(Date.now() + 60_000);
  await says(page, "said", "does not answer");
  assert.equal(await page.locator("section").count(), 0);
} finally {
  await browser.close();
}
