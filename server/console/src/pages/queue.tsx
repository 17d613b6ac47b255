import { type Schema, useRead } from "../api";
import { count, number } from "../format";
import { Ago, Badge, Card, Empty, Load, Page, Table } from "../parts";
import { jobPath, Link } from "../router";

export function Queue() {
  // Each read plans all waiting jobs, so the page polls and does not follow every change.
  const queue = useRead<Schema["cluster.Queue"]>("/v1/queue?namespace=*", [], 5_000);
  return (
    <Page title="Queue" about={queue.data && `${number(queue.data.FreeGPUs)} of ${count(queue.data.GPUs, "GPU")} free`}>
      <Load from={queue}>
        {({ FairShare, Teams, Waiting }) => (
          <>
            {!FairShare && (
              <div className="card">
                <Empty command="rxvision queue --adopt-policy">
                  This region does not lend GPUs or take turns yet, so the order is an estimate. An operator can run:
                </Empty>
              </div>
            )}
            <Card title="GPUs by team">
              <Table
                rows={Teams}
                empty={<Empty command="rxvision team add NAME --gpus 4">No team has GPUs. To add one:</Empty>}
                columns={[
                  [
                    "Team",
                    (t) => (
                      <>
                        {t.Name || "Others"}{" "}
                        {t.Used > t.Guaranteed && <Badge state="idle">borrows {number(t.Used - t.Guaranteed)}</Badge>}
                      </>
                    ),
                  ],
                  ["In use", (t) => number(t.Used), "number"],
                  ["Guaranteed", (t) => number(t.Guaranteed), "number"],
                  ["Quota", (t) => t.Quota ?? "none", "number"],
                  ["Cap", (t) => t.Cap ?? "none", "number"],
                  ["Waiting", (t) => number(t.Waiting), "number"],
                ]}
              />
            </Card>
            <Card title="Waiting jobs">
              <Table
                rows={Waiting}
                empty={<Empty>No job of your teams waits.</Empty>}
                columns={[
                  ["Place", (w) => number(w.Position)],
                  ["Job", (w) => <Link to={jobPath(w.Namespace, w.JobID)}>{w.JobID}</Link>],
                  ["Team", (w) => w.Namespace],
                  ["Owner", (w) => w.Person],
                  ["GPUs", (w) => (w.Items > 1 ? `${number(w.Items)} × ` : "") + number(w.MilliGPUs / 1000, 3)],
                  ["Reason", (w) => w.Reason],
                  ["Submitted", (w) => <Ago time={w.Submitted} />, "number"],
                  ["Starts", (w) => <Ago time={w.Start} />, "number"],
                ]}
              />
            </Card>
          </>
        )}
      </Load>
    </Page>
  );
}
