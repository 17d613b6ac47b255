import { test, expect } from "@playwright/test";
import { Region } from "./region";

// The other files run without access to the hub, and find the weights in the user's cache.
test("the demo downloads its model for photos", async () => {
  const region = new Region();
  try {
    await region.startDev("--demo");
    expect(region.log("dev")).toContain("espresso");
  } finally {
    await region.stop();
  }
});
