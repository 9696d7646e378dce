// Headless Chromium, and the checks that every view of the page must pass.
import assert from "node:assert/strict";
import { join } from "node:path";
import axe from "axe-core";
import { chromium } from "playwright-core";
import { PATIENCE_MS, run } from "./nodes.js";

// The browser takes this name for loopback, as it would behind a proxy or after DNS rebinding. It looks up no name.
export const FOREIGN = "node.test";

export const browser = await chromium.launch({
  executablePath: process.env.POTLUCK_CHROMIUM || run("sh", "-c", "command -v chromium"),
  args: [
    "--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic",
    "--disable-gpu", "--no-proxy-server",
    `--host-resolver-rules=MAP ${FOREIGN} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 192.168.*`,
  ],
});

// Errors of scripts and breaches of the content security policy.
const faults = [];

export async function open(url, { fakeClock = false } = {}) {
  const page = await browser.newPage({ ignoreHTTPSErrors: true, locale: "en-GB" });
  page.setDefaultTimeout(PATIENCE_MS);
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("console", (line) => /Content.Security.Policy/.test(line.text()) && faults.push(line.text()));
  if (fakeClock) await page.clock.install();
  await page.goto(url);
  return page;
}

export async function says(page, id, hasText) {
  await page.locator(`#${id}`, { hasText }).waitFor().catch(async () => {
    // A failed case shows only its last lines.
    const said = (await page.locator(`#${id}`).allInnerTexts()).join().replace(/\s+/g, " ");
    assert.fail(`${await page.innerText("body")}\n#${id} does not say ${hasText}, but: ${said}`);
  });
}

// Reaches an element by the keyboard alone, and presses a key there.
export async function press(target, key = "Enter") {
  await target.waitFor();
  for (let steps = 0; !(await target.evaluate((it) => it === document.activeElement)); steps++) {
    assert(steps < 400, "the keyboard does not get there");
    const isBefore = await target.evaluate((it) => it.compareDocumentPosition(document.activeElement) === 4);
    await target.page().keyboard.press(isBefore ? "Shift+Tab" : "Tab");
  }
  await target.page().keyboard.press(key);
}

// Outside the folded details there is no command, flag, hex id or error of the system, but for the test's own names.
export async function isPlain(page, names = []) {
  assert.doesNotMatch(names.reduce((text, name) => text.replaceAll(name, ""), await page.innerText("body")), /\bpotluck [a-z]|\s--[a-z]|\b(?=[a-f]*\d)[0-9a-f]{8,}\b|os error|[Dd]-?[Bb]us/);
}

// Each view is "light" or "dark", and may end in "-phone".
export async function inspect(page, name, ...views) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  for (const view of views) {
    const [colorScheme, phone] = view.split("-");
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width: phone ? 360 : 1200, height: 720 });
    const shots = process.env.POTLUCK_SHOTS;
    if (shots) await page.screenshot({ path: join(shots, `${name}-${view}.png`), fullPage: true, caret: "initial" });
    const violations = await page.evaluate(async () => (await axe.run({ resultTypes: ["violations"] })).violations);
    assert.deepEqual(violations.map(({ id, nodes }) => `${view}: ${id}: ${nodes[0].html}`), []);
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${view} scrolls sideways`);
  }
  assert.doesNotMatch(await page.innerText("body"), /undefined|NaN|null|\[object/);
  assert.deepEqual(faults.splice(0), []);
}
