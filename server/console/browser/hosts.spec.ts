// The pages of the lab in `make test-hosts`, whose test runs this file with the members' tokens.
import { expect, test, type Page } from "@playwright/test";
import { root } from "./region";

test.use({ baseURL: "https://10.9.0.1:7646", ignoreHTTPSErrors: true });

async function logIn(page: Page, person: string, path: string) {
  await page.goto(path);
  await page.getByLabel("ACL token").fill(process.env[`TOKEN_${person}`]!);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await expect(page.getByRole("button", { name: "Log out", exact: true })).toBeVisible();
}

const keep = (page: Page, name: string) => page.screenshot({ path: `${root}/out/hosts/${name}.png`, fullPage: true });

test("a member sees her run, its curve, and an hour of her model's traffic", async ({ page }) => {
  await logIn(page, "ann", "/ui/runs");
  await expect(page.getByRole("row", { name: /fit\.py ann vision succeeded loss/ })).toBeVisible();
  await keep(page, "runs");

  await page.getByRole("link", { name: "fit", exact: true }).click();
  await expect(page.getByRole("img", { name: /^loss: .* 199, restart at step 60$/ })).toBeVisible();
  await keep(page, "run");

  await page.goto("/ui/models/vision-fashion?period=1h");
  await expect(page.getByText("Requests per second")).toBeVisible();
  await keep(page, "model");
});

test("the other team sees none of it", async ({ page }) => {
  await logIn(page, "bob", "/ui/runs");
  await expect(page.getByRole("row", { name: /probe\.py/ }).first()).toBeVisible();
  await expect(page.getByRole("main")).not.toContainText(/fit\.py|\bann\b/);

  await page.goto("/ui/jobs/fit@vision");
  await expect(page.getByRole("main")).toContainText("read-job");
  await keep(page, "refused");
});
