// Why a job waits. `rxvision job explain` prints the same explanation.
import { type Schema, url, useRead } from "../api";
import { count, number, operands, shell } from "../format";
import { Ago, Card, Command, Load, Table } from "../parts";
import { jobPath, Link } from "../router";

type Group = Schema["cluster.GroupStatus"];
type Holder = Schema["cluster.Holder"];

function amount(n: number, unit: string): string {
  if (unit === "devices") return number(n);
  return unit === "milli" ? number(n / 1000, 3) : `${number(n)} ${unit}`;
}

function reason({ Failure, Shortages, Gang }: Group): string {
  if (!Failure) return "They are queued.";
  if (Failure.QuotaExhausted?.length) return "They would exceed the quota.";
  if (!Shortages?.length) return "No node is eligible.";
  const needs = Shortages.map((s) => (s.Unit ? `${amount(s.Asked, s.Unit)} ${s.What}` : s.What));
  return `Each needs ${needs.join(" and ")}${Gang ? ", and all must start together" : ""}.`;
}

function nodes(c: Schema["cluster.NodeCounts"]): string {
  const counts = {
    full: c.Full,
    "with room for one more": c.Free,
    "filtered out": c.Filtered,
    ...c.NotReady,
    "in other pools": c.OtherPool,
    "in other datacenters": c.OtherCenter,
  };
  const parts = Object.entries(counts).flatMap(([what, n]) => (n ? `${number(n)} ${what}` : []));
  return parts.length ? `Of ${count(c.Total, "node")}: ${parts.join(", ")}.` : "The region has no nodes.";
}

const obstacles: Record<string, string> = {
  priority: "its priority is too high",
  rx_preemptible: "rx_preemptible is false",
  rx_min_runtime: "rx_min_runtime has not passed",
  system: "it is a system job",
  ending: "it is already stopping",
  own: "it is this job",
  switch: "preemption is off for this job type",
  all_at_once: "all_at_once jobs never preempt",
};

function holderName(h: Holder) {
  if (h.Hidden) return `${count(h.Jobs || 1, "job")} of other tenants`;
  return h.JobID ? <Link to={jobPath(h.Namespace, h.JobID)}>{h.JobID}</Link> : count(h.Jobs ?? 0, "more job");
}

function holds(h: Holder): string {
  const parts = [
    h.Milli && count(h.Milli / 1000, "device"),
    h.CPU && `${number(h.CPU)} MHz`,
    h.MemoryMB && `${number(h.MemoryMB)} MiB`,
    h.DiskMB && `${number(h.DiskMB)} MiB of disk`,
    h.Ports && count(h.Ports, "port"),
  ];
  return parts.filter(Boolean).join(", ") + (h.Reserved || h.Claim ? " (reserved)" : "");
}

function Start({ group: { Start, Failure } }: { group: Group }) {
  if (!Start || Failure?.QuotaExhausted?.length) return null;
  if (Start.Now) return <li>They can start now.</li>;
  if (Start.Never) return <li>They would not fit even if all nodes were empty.</li>;
  if (Start.At)
    return (
      <li>
        They can start <Ago time={Start.At} />.
      </li>
    );
  return (
    <li>
      The start is unknown{Start.Because?.length ? ", because the jobs in the way have declared no run time" : ""}.
    </li>
  );
}

const GroupWait = ({ group: g }: { group: Group }) => (
  <>
    <p>
      <b>
        {g.Queued} of {count(g.Desired, "allocation")} in group {g.Name} cannot be placed.
      </b>{" "}
      {reason(g)}
    </p>
    <ul className="reasons">
      {g.Nodes && <li>{nodes(g.Nodes)}</li>}
      {g.Filters?.map((f) => (
        <li key={f.Reason}>
          {count(f.Nodes, "node")}: {f.Reason}
        </li>
      ))}
      {g.Shortages?.map(
        (s) =>
          s.Unit && (
            <li key={s.What}>
              {s.What}: {amount(s.Free, s.Unit)} of {amount(s.Total, s.Unit)} free, at most {amount(s.Most, s.Unit)} in
              one place.
            </li>
          ),
      )}
      {g.Unfit?.map((u) => (
        <li key={u.DeviceID}>
          {u.DeviceID} on {u.NodeName} is out of service: {u.Why || u.Order}
        </li>
      ))}
      <Start group={g} />
    </ul>
    <Table
      rows={[...(g.Holders ?? []), ...(g.Others ? [g.Others] : [])]}
      columns={[
        ["Held by", holderName],
        ["Holds", holds],
        ["Priority", (h) => h.Priority || "", "wide"],
        ["Ends", (h) => (h.Until ? <Ago time={h.Until} /> : "unknown"), "wide"],
        ["Not preempted because", (h) => h.Obstacles?.map((o) => obstacles[o.Kind] ?? o.Kind).join("; ")],
      ]}
    />
  </>
);

const waits: Record<string, string> = {
  "scheduler-paused": "Scheduling is paused",
  hold: "Replacements are on hold",
  children: "Too many children of its parent are running",
  claims: "Other allocations must stop first",
  ends: "The previous allocations must stop first",
  delay: "The next attempt is delayed",
  promotion: "The canaries wait to be promoted",
  health: "The rollout waits for healthy allocations",
  deployment: "The rollout is halted",
  unreachable: "A replica gets no requests",
};

export function Explanation({ job }: { job: Schema["console.Job"] }) {
  // An explanation runs the scheduler, so it does not follow every change.
  const explanation = useRead<Schema["cluster.Explanation"]>(
    url`/v1/job/${job.ID}/explain?namespace=${job.Namespace}`,
    [],
    5000,
  );
  const x = explanation.data;
  const waiting = x?.Groups?.filter((g) => g.Queued) ?? [];
  if (job.State !== "waiting" && !waiting.length && !x?.Waits?.length) return null;
  return (
    <Card
      title="Why it waits"
      aside={
        !!x?.Queue?.Of && (
          <span className="muted">
            Position {x.Queue.Position} of {x.Queue.Of} in the queue
          </span>
        )
      }
    >
      <Load from={explanation}>
        {({ Waits, Quota }) => (
          <>
            {waiting.map((g) => (
              <GroupWait key={g.Name} group={g} />
            ))}
            {!!Quota?.Exceeded?.length && (
              <p>
                <b>Quota {Quota.Quota}:</b> {Quota.Exceeded.join(", ")}
              </p>
            )}
            {Waits?.map(
              (w, i) =>
                w.Kind !== "quota" && (
                  <p key={i}>
                    <b>{waits[w.Kind] ?? w.Kind}.</b> {w.Kind !== "delay" && w.Why}{" "}
                    {w.Until && (
                      <>
                        (ends <Ago time={w.Until} />)
                      </>
                    )}
                  </p>
                ),
            )}
            <Command>{shell`rxvision job explain --namespace ${job.Namespace} ` + operands(job.ID)}</Command>
          </>
        )}
      </Load>
    </Card>
  );
}
