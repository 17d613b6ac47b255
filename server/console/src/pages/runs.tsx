// The list of runs, in which users choose those to compare.
import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { read, type Schema, url, useRead } from "../api";
import { duration, number } from "../format";
import { Ago, Badge, type Column, Empty, Load, Page, Table, useNow } from "../parts";
import { jobPath, Link, useParam } from "../router";
import { Curves, type RunKey } from "./curves";

type Run = Schema["apitype.Run"];
type List = Schema["apitype.Runs"];

const pageSize = 25;
const maxChosen = 20;
const maxMetrics = 3;
const refreshInterval = 5000; // milliseconds

const nameOf = (run: RunKey) => `${run.ID}@${run.Namespace}`; // an ID has no spaces
function keyOf(name: string): RunKey {
  const at = name.lastIndexOf("@");
  return { ID: name.slice(0, at), Namespace: name.slice(at + 1) };
}

function Duration({ run }: { run: Run }) {
  const now = useNow(refreshInterval);
  const end = run.Finished ? Date.parse(run.Finished) : now;
  return run.Started ? duration(Math.max(0, end - Date.parse(run.Started)) / 1000) : "–";
}

function Metrics({ run }: { run: Run }) {
  const all = Object.entries(run.Metrics ?? {});
  return (
    <div title={all.map((metric) => metric.join(" ")).join("\n")}>
      {all.slice(0, maxMetrics).map(([name, value]) => (
        <span key={name} className="line">
          <span className="muted">{name}</span> {value}
        </span>
      ))}
      {all.length > maxMetrics && <span className="muted">and {all.length - maxMetrics} more</span>}
    </div>
  );
}

export function Runs() {
  const [text, setText] = useParam("q");
  const [offset, setOffset] = useParam("offset", "0");
  const [compare, setCompare] = useParam("compare");
  const chosen = compare.split(" ").filter(Boolean).slice(0, maxChosen);
  const toggle = (name: string) =>
    setCompare((chosen.includes(name) ? chosen.filter((other) => other !== name) : [...chosen, name]).join(" "));

  // The list appears at once, and its metrics when the files have been read.
  const path = url`/v1/runs?namespace=*&q=${text}&offset=${offset}&limit=${pageSize}`;
  const full = useRead<List>(`${path}&metrics=true`, [], refreshInterval);
  const plain = useQuery({ ...read<List>(path), placeholderData: keepPreviousData, enabled: !full.data });

  const columns: Column<Run>[] = [
    [
      "Compare",
      (run) => (
        <input
          type="checkbox"
          aria-label={`Compare ${run.ID}`}
          checked={chosen.includes(nameOf(run))}
          disabled={chosen.length === maxChosen && !chosen.includes(nameOf(run))}
          onChange={() => toggle(nameOf(run))}
        />
      ),
      "tight",
    ],
    [
      "Run",
      (run) => (
        <>
          <div>
            <Link to={jobPath(run.Namespace, run.ID)}>{run.ID}</Link>
          </div>
          <code className="muted clipped" title={run.Command}>
            {run.Command}
          </code>
        </>
      ),
    ],
    ["Owner", (run) => run.Owner || "–", "wide"],
    ["Tenant", (run) => run.Namespace, "wide"],
    ["Result", (run) => <Badge state={run.ExitCode ? `${run.Result} (${run.ExitCode})` : run.Result} />, "tight"],
    ["Last metrics", (run) => <Metrics run={run} />, "wide"],
    ["GPUs", (run) => number(run.GPUs, 3), "wide number tight"],
    ["Duration", (run) => <Duration run={run} />, "wide number tight"],
    ["Submitted", (run) => <Ago time={run.Submitted} />, "wide number tight"],
  ];
  const empty = text ? (
    <Empty>No runs match.</Empty>
  ) : (
    <Empty command="rxvision run -- python train.py">There are no runs yet. Start one in your project's folder:</Empty>
  );
  return (
    <Page title="Runs" actions={compare && <button onClick={() => setCompare("")}>End the comparison</button>}>
      {chosen.length > 0 && <Curves runs={chosen.map(keyOf)} />}
      <Load from={full.data ? full : plain}>
        {({ Runs, More, Warning }) => (
          <div className="card">
            <div className="row filters">
              <input
                type="search"
                aria-label="Filter runs"
                placeholder="Name, owner or command"
                maxLength={80}
                value={text}
                onChange={(event) => {
                  setText(event.target.value);
                  setOffset("0");
                }}
              />
              {+offset > 0 && <button onClick={() => setOffset(String(Math.max(0, +offset - pageSize)))}>Newer</button>}
              {More && <button onClick={() => setOffset(String(+offset + pageSize))}>Older</button>}
            </div>
            {Warning && <p className="notice warn">Warning: {Warning}.</p>}
            <Table rows={Runs} columns={columns} id={nameOf} empty={empty} />
          </div>
        )}
      </Load>
    </Page>
  );
}

/** Shows the newest run that has curves, if it is among the last few. */
export function LatestTraining() {
  const { data } = useRead<List>("/v1/runs?namespace=*&recent=true&metrics=true&limit=3", [], refreshInterval);
  const run = data?.Runs?.find((r) => r.Metrics);
  if (!run) return null;
  const teaser = (
    <>
      <Link to={jobPath(run.Namespace, run.ID)}>{run.ID}</Link>
      <Badge state={run.Result} />
    </>
  );
  return <Curves key={nameOf(run)} runs={[run]} teaser={teaser} />;
}
