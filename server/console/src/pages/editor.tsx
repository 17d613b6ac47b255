// Edits a job, shows the plan, and runs exactly what was planned. The types here are Nomad's.
import { useMutation, useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { APIError, call, url } from "../api";
import { count, shell } from "../format";
import { Card, Command, Load, Page, Problem } from "../parts";
import { jobPath, navigate } from "../router";

type Job = { ID: string; Namespace?: string; Version?: number; JobModifyIndex?: number; Stop?: boolean };
type Submission = { Source: string; Variables?: string; VariableFlags?: Record<string, string> | null };
type Source = { text: string; variables: string; index?: number };
type Field = { Type: string; Name: string; Old: string; New: string };
type Diff = { Type: string; Name?: string; Fields?: Field[]; Objects?: Diff[]; TaskGroups?: Diff[]; Tasks?: Diff[] };
type Plan = {
  Diff: Diff;
  JobModifyIndex: number;
  Warnings?: string;
  Annotations?: { DesiredTGUpdates?: Record<string, Record<string, number>> };
  FailedTGAllocs?: Record<string, { CoalescedFailures: number }>;
};

const example = `job "hello" {
  type = "batch"

  group "hello" {
    task "hello" {
      driver = "exec"

      config {
        command = "/bin/echo"
        args    = ["Hello from the console"]
      }
    }
  }
}
`;

/** Returns the file that a job came from, or else the job as JSON. */
async function sourceOf(id: string, namespace: string): Promise<Source> {
  if (!id) return { text: example, variables: "" };
  const job = await call<Job>("GET", url`/v1/job/${id}?namespace=${namespace}`);
  const submission = await call<Submission>(
    "GET",
    url`/v1/job/${id}/submission?namespace=${namespace}&version=${job.Version!}`,
  ).catch((error) => {
    if (!(error instanceof APIError && error.status === 404)) throw error;
  });
  const flags = Object.entries(submission?.VariableFlags ?? {}).map(
    ([name, value]) => `${name} = ${JSON.stringify(value)}\n`,
  );
  return {
    text: submission?.Source || JSON.stringify({ ...job, Stop: false }, null, 2),
    variables: flags.join("") + (submission?.Variables ?? ""),
    index: job.JobModifyIndex,
  };
}

async function plan(text: string, variables: string, namespace: string) {
  const isJSON = text.trimStart().startsWith("{");
  const parsed = isJSON
    ? JSON.parse(text)
    : await call("PUT", url`/v1/jobs/parse?namespace=${namespace}`, { JobHCL: text, Variables: variables });
  const job: Job = parsed.Job ?? parsed;
  job.Namespace ||= namespace;
  const result = await call<Plan>("PUT", url`/v1/job/${job.ID}/plan?namespace=${job.Namespace}`, {
    Job: job,
    Diff: true,
  });
  return { job, result, submission: { Source: text, Variables: variables, Format: isJSON ? "json" : "hcl2" } };
}

type Line = { depth: number; type: string; text: string };

function lines(diff: Diff, depth: number): Line[] {
  const value = ({ Type, Old, New }: Field) =>
    Type === "Edited" ? `"${Old}" → "${New}"` : `"${Type === "Added" ? New : Old}"`;
  const nested = (kind: string, diffs?: Diff[]) =>
    (diffs ?? [])
      .filter((d) => d.Type !== "None")
      .flatMap((d) => [{ depth, type: d.Type, text: kind + d.Name }, ...lines(d, depth + 1)]);
  return [
    ...(diff.Fields ?? [])
      .filter((f) => f.Type !== "None")
      .map((f) => ({ depth, type: f.Type, text: `${f.Name}: ${value(f)}` })),
    ...nested("", diff.Objects),
    ...nested("Group ", diff.TaskGroups),
    ...nested("Task ", diff.Tasks),
  ];
}

const effects = {
  Place: "created",
  Canary: "started as canaries",
  DestructiveUpdate: "replaced",
  InPlaceUpdate: "updated in place",
  Migrate: "migrated",
  Stop: "stopped",
  Preemptions: "of other jobs preempted",
  Ignore: "unchanged",
};

function Outcome({ result }: { result: Plan }) {
  const changes = lines(result.Diff, 0);
  return (
    <>
      <ul className="reasons">
        {Object.entries(result.Annotations?.DesiredTGUpdates ?? {}).flatMap(([group, updates]) =>
          Object.entries(effects).map(
            ([key, text]) =>
              updates[key] > 0 && (
                <li key={group + key}>
                  Group {group}: {count(updates[key], "allocation")} {text}
                </li>
              ),
          ),
        )}
      </ul>
      {Object.entries(result.FailedTGAllocs ?? {}).map(([group, failure]) => (
        <p key={group} className="notice warn">
          {count(failure.CoalescedFailures + 1, "allocation")} of group {group} would wait.
        </p>
      ))}
      {result.Warnings && <p className="notice warn">{result.Warnings}</p>}
      <pre className="output" tabIndex={0} role="group" aria-label="Changes">
        {changes.map(({ depth, type, text }, i) => (
          <span key={i} className={`line ${type}`}>
            {{ Added: "+", Deleted: "-" }[type] ?? "~"} {"  ".repeat(depth) + text}
          </span>
        ))}
        {!changes.length && "The job does not change."}
      </pre>
    </>
  );
}

function Form({ source, initial, id }: { source: Source; initial: string; id: string }) {
  const [text, setText] = useState(source.text);
  const [variables, setVariables] = useState(source.variables);
  const [namespace, setNamespace] = useState(initial);
  const planning = useMutation({ mutationFn: () => plan(text, variables, namespace) });
  const planned = planning.data;
  // Whoever submitted the job chose its stored file, which may aim at a namespace that only the viewer can write to.
  const expected = id ? { id, namespace: initial } : { id: planned?.job.ID, namespace };
  const astray = planned?.job.ID !== expected.id || planned?.job.Namespace !== expected.namespace;
  const running = useMutation({
    async mutationFn() {
      const { job, result, submission } = planned!;
      const body = { Job: job, Submission: submission, EnforceIndex: true, JobModifyIndex: result.JobModifyIndex };
      await call("PUT", url`/v1/jobs?namespace=${job.Namespace!}`, body);
      navigate(jobPath(job.Namespace!, job.ID));
    },
  });
  const edit = (set: (value: string) => void) => (event: { target: { value: string } }) => {
    set(event.target.value);
    planning.reset();
    running.reset();
  };
  return (
    <div className="columns">
      <form
        className="card"
        onSubmit={(event) => {
          event.preventDefault();
          running.reset();
          planning.mutate();
        }}
      >
        <label>
          Job file, in HCL or JSON
          <textarea rows={22} wrap="off" spellCheck={false} required value={text} onChange={edit(setText)} />
        </label>
        {(variables || /^variable\s/m.test(text)) && (
          <label>
            Variables, as in a variable file
            <textarea rows={3} spellCheck={false} value={variables} onChange={edit(setVariables)} />
          </label>
        )}
        <div className="row spread">
          <label className="field">
            Namespace
            <input required value={namespace} onChange={edit(setNamespace)} />
          </label>
          <button className={planned ? "" : "primary"} disabled={planning.isPending}>
            Plan
          </button>
        </div>
      </form>
      <Card title="Plan">
        <Problem error={planning.error} />
        {planned ? (
          <>
            {astray && (
              <p className="notice bad" role="alert">
                This file defines the job {planned.job.ID} in namespace {planned.job.Namespace}, not {expected.id} in{" "}
                {expected.namespace}.
              </p>
            )}
            {id && !astray && planned.result.JobModifyIndex !== source.index && (
              <p className="notice warn">Someone has changed the job since you opened it. This plan may undo that.</p>
            )}
            <Outcome result={planned.result} />
            <Command>{shell`rxvision job run --namespace ${planned.job.Namespace!} JOB.nomad.hcl`}</Command>
            <Problem error={running.error} />
            <div className="row end">
              <button className="primary" disabled={running.isPending} onClick={() => running.mutate()}>
                Run
              </button>
            </div>
          </>
        ) : (
          <>
            <p className="muted">Plan the job to see what would change. Nothing changes until you run it.</p>
            <Command>{shell`rxvision job what-if --namespace ${namespace} JOB.nomad.hcl`}</Command>
          </>
        )}
      </Card>
    </div>
  );
}

export function Editor({ id, namespace }: { id: string; namespace: string }) {
  const source = useQuery({
    queryKey: ["source", namespace, id],
    queryFn: () => sourceOf(id, namespace),
    staleTime: "static",
    gcTime: 0,
    meta: { topics: [] },
  });
  return (
    <Page title={id ? `Edit ${id}` : "Run a job"} parent={id ? [id, jobPath(namespace, id)] : ["Jobs", "/ui/jobs"]}>
      <Load from={source}>{(found) => <Form source={found} initial={namespace} id={id} />}</Load>
    </Page>
  );
}
