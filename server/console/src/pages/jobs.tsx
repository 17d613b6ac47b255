import { useEffect, useState } from "react";
import { call, may, type Schema, url, useRead, useSession } from "../api";
import { CanarySteps } from "../charts";
import { clock, count, duration, number, operands, shell, short } from "../format";
import {
  Action,
  Ago,
  Badge,
  Card,
  type Column,
  Empty,
  Events,
  List,
  Load,
  Page,
  Pager,
  Select,
  toneOf,
  useNow,
} from "../parts";
import { jobPath, Link, modelPath, navigate, nodePath, useParam } from "../router";
import { Curves } from "./curves";
import { Explanation } from "./explain";
import { Files } from "./files";
import { Items } from "./items";
import { Logs } from "./logs";
import { Progress } from "./progress";

type JobPage = Schema["console.Job"];

export const jobColumns: Column<Schema["console.JobRow"]>[] = [
  [
    "Job",
    (j) => (
      <Link to={jobPath(j.Namespace, j.ID)} title={j.ID}>
        {j.ID}
      </Link>
    ),
    "main",
  ],
  ["State", (j) => <Badge state={j.State} />],
  ["Tenant", (j) => j.Namespace, "wide"],
  ["Owner", (j) => j.Submitter || "–", "wide"],
  ["Type", (j) => j.Type, "wide"],
  ["Priority", (j) => j.Priority, "wide number"],
  [
    "Running",
    (j) => (["stopped", "scheduled"].includes(j.State) ? "–" : `${number(j.Running)} / ${number(j.Desired)}`),
    "number",
  ],
  ["Submitted", (j) => <Ago time={j.Submitted} />, "wide number"],
];

export function Jobs() {
  const session = useSession();
  return (
    <Page
      title="Jobs"
      actions={
        may(session, "submit-job") && (
          <Link to="/ui/run" className="button primary">
            Run a job
          </Link>
        )
      }
    >
      <List
        of="jobs"
        topics={["jobs"]}
        columns={jobColumns}
        empty={<Empty command="rxvision job run jobs/examples/hello.nomad.hcl">There are no jobs yet. Run one:</Empty>}
      />
    </Page>
  );
}

/** Leads from an allocation to its job. */
export function Allocation({ id }: { id: string }) {
  const alloc = useRead<{ ID: string; Namespace: string; JobID: string }>(url`/v1/allocation/${id}`);
  const found = alloc.data;
  useEffect(() => found && navigate(jobPath(found.Namespace, found.JobID) + url`?alloc=${found.ID}`, true), [found]);
  return (
    <Page title={`Allocation ${short(id)}`}>
      <Load from={alloc}>{() => null}</Load>
    </Page>
  );
}

export function Rollout({ rollout, mayChange }: { rollout: Schema["console.Rollout"]; mayChange?: boolean }) {
  const { ID, Namespace, JobID } = rollout;
  const active = ["running", "paused"].includes(rollout.Status);
  const change = (verb: string) => ({
    command: shell`nomad deployment ${verb} -namespace ${Namespace} ${short(ID)}`,
    run: () => call("PUT", url`/v1/deployment/${verb}/${ID}?namespace=${Namespace}`, { DeploymentID: ID, All: true }),
  });
  return (
    <Card
      title={`Rollout of ${JobID}`}
      aside={
        mayChange &&
        active && (
          <>
            {rollout.Promotable && (
              <Action label="Promote canaries" title={`Promote the canaries of ${JobID}`} {...change("promote")}>
                <p>The new version replaces the old one, without the remaining steps.</p>
              </Action>
            )}
            <Action danger label="Fail rollout" title={`Fail the rollout of ${JobID}`} {...change("fail")}>
              <p>The rollout ends. A job with auto_revert returns to its last stable version.</p>
            </Action>
          </>
        )
      }
    >
      <p>
        <Badge state={rollout.Status} />{" "}
        {!(rollout.Status === "running" && rollout.Groups?.some((g) => g.Analysis)) && rollout.Description}
      </p>
      {rollout.Groups?.map(({ Name, Healthy, Desired, Analysis }) => (
        <div key={Name} className="stack">
          <p className="muted">
            Group {Name}: {Healthy} of {Desired} healthy.{" "}
            {Analysis?.Since && (
              <>
                This step began <Ago time={Analysis.Since} />.
              </>
            )}{" "}
            {Analysis?.Waits && `It waits for ${Analysis.Waits}.`}
          </p>
          {Analysis && active && <CanarySteps analysis={Analysis} />}
        </div>
      ))}
    </Card>
  );
}

function Timeline({ allocs }: { allocs: Schema["console.Alloc"][] }) {
  const session = useSession();
  const now = useNow(5000);
  const time = (text: string | null) => (text ? Date.parse(text) : now);
  const start = Math.min(...allocs.map((a) => time(a.Created)));
  const end = Math.max(start + 1000, ...allocs.map((a) => time(a.Ended)));
  const at = (text: string | null) => Math.max(0, Math.min(100, (100 * (time(text) - start)) / (end - start)));
  const span = (from: string | null, to: string | null) => ({
    left: `${at(from)}%`,
    width: `${Math.max(0, at(to) - at(from))}%`,
  });
  const label = (t: number) => (now - start > 86_400_000 ? new Date(t).toLocaleString() : clock(t));
  return (
    <>
      <table className="timeline">
        <thead>
          <tr>
            <th>Allocation</th>
            <th className="wide">Node</th>
            <th>State</th>
            <th className="axis">
              <span className="row spread">
                <span>{label(start)}</span>
                <span className="wide">{label(end)}</span>
              </span>
            </th>
          </tr>
        </thead>
        <tbody>
          {allocs.map((a) => {
            const state = a.Preempted ? "preempted" : a.Status;
            const ran = a.Started ? `ran for ${duration((time(a.Ended) - time(a.Started)) / 1000)}` : "has not started";
            const saved = a.Checkpoints?.map((c) => `, checkpoint at step ${c.Step}`).join("") ?? "";
            return (
              <tr key={a.ID}>
                <td className="tight">
                  <code>{short(a.ID)}</code>{" "}
                  <span className="muted wide">
                    {a.Name.slice(a.Name.lastIndexOf(".") + 1)} v{a.Version}
                  </span>
                </td>
                <td className="wide tight">
                  {may(session, "node:read") ? <Link to={nodePath(a.NodeID)}>{a.NodeName}</Link> : a.NodeName}
                </td>
                <td className="tight">
                  <Badge state={state} /> {a.Canary && <Badge state="canary" />}
                </td>
                <td>
                  <div className="track" role="img" aria-label={ran + saved} title={ran + saved}>
                    <i className="pending" style={span(a.Created, a.Started ?? a.Ended)} />
                    {a.Started && <i className={`ran ${toneOf(a.Status)}`} style={span(a.Started, a.Ended)} />}
                    {a.Checkpoints?.map((c) => (
                      <i key={c.Step} className="checkpoint" style={{ left: `${at(c.Time)}%` }} />
                    ))}
                    {a.Preempted && <i className="preemption" style={{ left: `${at(a.Ended)}%` }} />}
                  </div>
                </td>
              </tr>
            );
          })}
        </tbody>
      </table>
      <ul className="row legend">
        <li>
          <i className="pending" /> starting
        </li>
        <li>
          <i className="ran good" /> running
        </li>
        <li>
          <i className="ran" /> ended
        </li>
        <li>
          <i className="checkpoint" /> checkpoint
        </li>
        <li>
          <i className="preemption" /> preempted
        </li>
      </ul>
    </>
  );
}

function Scale({ job }: { job: JobPage }) {
  const groups = job.Groups ?? [];
  const [group, setGroup] = useState(groups[0].Name);
  const [count, setCount] = useState("");
  function choose(name: string) {
    const chosen = groups.find((g) => g.Name === name) ?? groups[0];
    setGroup(chosen.Name);
    setCount(String(chosen.Count));
  }
  return (
    <Action
      label="Scale"
      title={`Scale ${job.ID}`}
      onOpen={() => choose(group)}
      command={shell`nomad job scale -namespace ${job.Namespace} ` + operands(job.ID, group, count)}
      run={() =>
        call("PUT", url`/v1/job/${job.ID}/scale?namespace=${job.Namespace}`, {
          Count: +count,
          Target: { Group: group },
        })
      }
    >
      {groups.length > 1 && <Select label="Group" value={group} set={choose} options={groups.map((g) => g.Name)} />}
      <label>
        Allocations
        <input type="number" min={0} required value={count} onChange={(event) => setCount(event.target.value)} />
      </label>
    </Action>
  );
}

function Actions({ job }: { job: JobPage }) {
  const active = !["stopped", "complete", "failed"].includes(job.State);
  const counted = ["service", "batch"].includes(job.Type) && job.State !== "scheduled";
  return (
    <>
      {may(job, "submit-job") && (
        <Link className="button" to={url`/ui/run/${job.ID}@${job.Namespace}`}>
          {active ? "Edit" : "Edit and run"}
        </Link>
      )}
      {may(job, "submit-job", "scale-job") && active && counted && <Scale job={job} />}
      {may(job, "submit-job") && active && (
        <Action
          danger
          label="Stop"
          title={`Stop ${job.ID}`}
          command={shell`rxvision job stop --namespace ${job.Namespace} ` + operands(job.ID)}
          run={() => call("DELETE", url`/v1/job/${job.ID}?namespace=${job.Namespace}`)}
        >
          <p>All its allocations stop. The job stays in the list, and you can run it again.</p>
        </Action>
      )}
    </>
  );
}

const pageSize = 25;

const hasFiles = (job: JobPage) => job.KeepsFiles && job.State !== "scheduled" && may(job, "read-fs");

export function Job({ id, namespace }: { id: string; namespace: string }) {
  const [offset, setOffset] = useParam("offset", "0");
  const page = useRead<JobPage>(url`/v1/console/job/${id}?namespace=${namespace}&offset=${offset}&limit=${pageSize}`, [
    "jobs",
    "allocations",
  ]);
  const shown = page.data;
  const about = shown && (
    <>
      <Badge state={shown.State} />
      <span>
        {shown.Type} in {namespace}
      </span>
      {shown.GPUs > 0 && <span>{count(shown.GPUs, "GPU")}</span>}
      <span>priority {shown.Priority}</span>
      <span>pool {shown.NodePool}</span>
      <span>
        version {shown.Version}, submitted <Ago time={shown.Submitted} />
        {shown.Submitter && ` by ${shown.Submitter}`}
      </span>
      {[...new Set(shown.Groups?.flatMap((g) => g.Models ?? []))].map((name) => (
        <span key={name}>
          {shown.Groups?.some((g) => g.Batch) ? "runs" : "serves"} <Link to={modelPath(name)}>{name}</Link>
        </span>
      ))}
    </>
  );
  return (
    <Page title={id} parent={["Jobs", "/ui/jobs"]} about={about} actions={shown && <Actions job={shown} />}>
      <Load from={page}>
        {(job) => (
          <>
            {job.Command && <code className="card invocation">{job.Command}</code>}
            {["waiting", "failing", "starting"].includes(job.State) && (
              <Explanation key={job.Version + job.State} job={job} />
            )}
            {job.Rollout && !["successful", "cancelled"].includes(job.Rollout.Status) && (
              <Rollout rollout={job.Rollout} mayChange={may(job, "submit-job")} />
            )}
            <Progress job={job} />
            {hasFiles(job) && <Curves runs={[job]} />}
            {job.Type === "batch" && job.State !== "scheduled" && <Items job={job} />}
            <Card
              title="Allocations"
              aside={<Pager offset={+offset} size={pageSize} total={job.TotalAllocs} set={setOffset} />}
            >
              {job.Allocs ? (
                <Timeline allocs={job.Allocs} />
              ) : job.State === "scheduled" ? (
                <Empty>
                  Only <Link to={url`/ui/jobs?q=${id}/ @${namespace}`}>its children</Link> run allocations.
                </Empty>
              ) : (
                <Empty>The job has no allocations.</Empty>
              )}
            </Card>
            {job.Allocs && <Logs job={job} />}
            {hasFiles(job) && <Files job={job} />}
            {job.Allocs && <Events events={job.Events} />}
          </>
        )}
      </Load>
    </Page>
  );
}
