// The pages that docs/start/tutorial.md shows. `make test-tutorial` runs this file after the tutorial's commands.
import { expect, test, type Locator, type Page } from "@playwright/test";
import { root } from "./region";

test.use({ baseURL: process.env.NOMAD_ADDR, viewport: { width: 1100, height: 800 } });

const card = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
const follow = (page: Page, name: string) => page.getByRole("link", { name, exact: true }).first().click();

/** Saves the part of the page from the top of one element to the bottom of another. */
async function keep(page: Page, name: string, first: Locator, last: Locator) {
  await expect(page.locator(".loading")).toHaveCount(0);
  await page.mouse.move(0, 0);
  await page.evaluate(() => scrollTo(0, 0));
  const top = (await first.boundingBox())!;
  const bottom = (await last.boundingBox())!;
  const margin = 12;
  const y = Math.max(0, top.y - margin);
  const clip = { x: 0, y, width: page.viewportSize()!.width, height: bottom.y + bottom.height + margin - y };
  await page.screenshot({ path: `${root}/out/console/tutorial-${name}.png`, fullPage: true, clip });
}

test("the curves of a run", async ({ page }) => {
  await page.goto("/ui/");
  await follow(page, "Runs");
  await follow(page, "first");
  await expect(page.getByRole("img", { name: /^accuracy: .* at step 10$/ })).toBeVisible();
  await expect(page.getByRole("log")).toContainText("epoch 10");
  await keep(page, "run", page.locator("body"), card(page, "Curves"));
});

test("two runs in one chart", async ({ page }) => {
  await page.goto("/ui/runs");
  await page.getByLabel("Compare first").check();
  await page.getByLabel("Compare second").check();
  await expect(page.getByRole("img", { name: /^accuracy: 2 lines/ })).toBeVisible();
  await keep(page, "runs", card(page, "Curves"), card(page, "Curves"));
});

test("version 2 against version 1", async ({ page }) => {
  await page.goto("/ui/");
  await follow(page, "Models");
  await follow(page, "clothes");
  const comparison = card(page, "Comparison");
  for (const [index, version] of [2, 1].entries()) {
    const select = comparison.getByRole("combobox").nth(index);
    await select.selectOption(await select.locator(`[value^="evaluate-clothes-${version}-"]`).getAttribute("value"));
  }
  const pictures = comparison.locator("img");
  await comparison.getByRole("heading", { name: /on which they differ/ }).evaluate((e) => e.scrollIntoView());
  for (let i = 0; i < 6; i++) await expect(pictures.nth(i)).toHaveJSProperty("naturalWidth", 28);
  const heading = comparison.getByRole("heading", { name: "Confusion" });
  await keep(page, "evaluation", heading, comparison.getByText(/^Version 2: (?!true classes)/).first());
});
