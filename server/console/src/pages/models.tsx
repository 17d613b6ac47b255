import { useState } from "react";
import { APIError, call, may, pause, type Schema, url, useRead, useSession } from "../api";
import { Traffic } from "../charts";
import { bytes, count, number, shell, short } from "../format";
import { Action, Ago, Badge, Card, Empty, Facts, List, Load, Page, Table } from "../parts";
import { jobPath, Link, modelPath } from "../router";
import { Evaluations } from "./evaluations";
import { jobColumns, Rollout } from "./jobs";
import { TryIt } from "./try";

type ModelPage = Schema["console.Model"];
type Version = Schema["console.Version"];
type Move = Schema["cluster.AliasMove"];

export const pushCommand = "rxvision model deploy NAME MODEL.onnx";

export const Models = () => (
  <Page title="Models">
    <List<Schema["console.ModelRow"]>
      of="models"
      topics={["models", "allocations"]}
      empty={<Empty command={pushCommand}>There are no models yet. Deploy one:</Empty>}
      columns={[
        [
          "Model",
          (m) => (
            <Link to={modelPath(m.Name)} title={m.Title}>
              {m.Title}
            </Link>
          ),
          "main",
        ],
        ["State", (m) => <Badge state={m.State} />],
        ["Tenant", (m) => m.Namespace, "wide"],
        ["Description", (m) => m.Description, "wide medium"],
        [
          "Aliases",
          (m) =>
            Object.entries(m.Aliases ?? {})
              .map(([alias, v]) => `${alias} → ${v}`)
              .join(", "),
          "wide medium",
        ],
        ["Latest", (m) => m.Latest, "number wide"],
        ["Replicas", (m) => number(m.Ready), "number"],
      ]}
    />
  </Page>
);

const tooEarly = 425;

/** Moves an alias. While the evaluations that it requires run, it waits and reports why. */
async function moveAlias(
  model: string,
  alias: string,
  request: Partial<Schema["apitype.AliasRequest"]>,
  report?: (reason: string) => void,
) {
  try {
    for (let Retry = true; ; Retry = false) {
      try {
        return await call("PUT", url`/v1/models/${model}/alias/${alias}`, { ...request, Retry });
      } catch (error) {
        if (!(error instanceof APIError) || error.status !== tooEarly) throw error;
        report?.(`The ${error.message}. It moves afterward, if this tab is still open.`);
        await pause(3000);
      }
    }
  } finally {
    report?.("");
  }
}

const pauseNotice = "A job with a single replica and no canary, as on a GPU, pauses while that replica is replaced.";

function Promote({ model, version, warning }: { model: ModelPage; version: number; warning: string }) {
  const [alias, setAlias] = useState("");
  const [waiting, setWaiting] = useState("");
  const [seen, setSeen] = useState(new Map<string, number>()); // the move fails if someone else moves the alias first
  function open() {
    const aliases = Object.entries(model.Aliases ?? {});
    setSeen(new Map(aliases));
    setAlias(aliases.find(([, v]) => v !== version)?.[0] ?? "production");
  }
  return (
    <Action
      label="Promote"
      title={`Promote version ${version} of ${model.Name}`}
      onOpen={open}
      command={shell`rxvision model promote ${model.Name} ${alias} ${version}`}
      run={() => moveAlias(model.Name, alias, { Version: version, Expect: seen.get(alias) ?? 0 }, setWaiting)}
    >
      <label>
        Alias
        <input required value={alias} onChange={(event) => setAlias(event.target.value)} />
      </label>
      <p>
        {seen.has(alias) ? `The alias points at version ${seen.get(alias)} now.` : "This creates the alias."} Jobs that
        follow it will roll out version {version}. {pauseNotice}
      </p>
      {warning && <p>Warning: {warning}.</p>}
      {waiting && <p role="status">{waiting}</p>}
    </Action>
  );
}

function RollBack({ model, alias, version }: { model: string; alias: string; version: number }) {
  const [seen, setSeen] = useState(version);
  return (
    <Action
      danger
      label="Roll back"
      title={`Roll back ${model}@${alias}`}
      onOpen={() => setSeen(version)}
      command={shell`rxvision model rollback ${model} ${alias}`}
      run={() => moveAlias(model, alias, { Rollback: true, Expect: seen })}
    >
      <p>The alias returns to the version that it had before version {seen}. Jobs that follow it roll back too.</p>
    </Action>
  );
}

/** Does what `rxvision model deploy` does, without waiting for the rollout. */
function Deploy({ model }: { model: ModelPage }) {
  const warning = model.Versions?.find((v) => v.Version === model.Latest)?.TrialWarning;
  const [gpu, setGPU] = useState("");
  const [waiting, setWaiting] = useState("");
  const [replicas, setReplicas] = useState("");
  async function run() {
    if (gpu && !Number.isFinite(Number(gpu))) throw new Error(`"${gpu}" is not a number of GPUs`);
    const ask = (step: string, Version: string) =>
      call<Schema["apitype.JobPlan"]>("PUT", url`/v1/planner/${step}?namespace=${model.Namespace}`, {
        Resources: gpu ? { GPUs: Number(gpu) } : {},
        Deploy: { Model: model.Name, Replicas: replicas, Version },
      });
    const { Deploy: plan, Unfit } = await ask("check", "");
    if (Unfit || !plan) throw new Error(Unfit?.Text);

    const register = () => ask("submit", String(plan.Version));
    const serves = plan.Running && plan.Current > 0;
    if (serves && plan.Changed) await register();
    if (plan.Current !== plan.Version) {
      await moveAlias(model.Name, plan.Alias, { Version: plan.Version, Expect: plan.Current }, setWaiting);
    }
    if (!serves) await register();
  }
  const flags = (gpu && shell` --gpus ${gpu}`) + (replicas && shell` --replicas ${replicas}`);
  return (
    <Action
      label="Deploy"
      title={`Deploy ${model.Title}`}
      command={shell`rxvision model deploy ${model.Name}` + flags}
      run={run}
    >
      <label>
        GPUs for each replica, or a share such as 0.5
        <input value={gpu} placeholder="unchanged, at first 0" onChange={(event) => setGPU(event.target.value)} />
      </label>
      <label>
        Replicas, or a range such as 0:10
        <input
          value={replicas}
          placeholder="unchanged, at first 1"
          onChange={(event) => setReplicas(event.target.value)}
        />
      </label>
      <p>
        A deployed model moves to version {model.Latest}, unless you change a setting. Otherwise the alias keeps its
        version, or gets the newest. {pauseNotice}
      </p>
      {warning && <p>Warning: {warning}.</p>}
      {waiting && <p role="status">{waiting}</p>}
    </Action>
  );
}

function Undeploy({ model }: { model: ModelPage }) {
  async function run() {
    // This fails for a job that was written by hand.
    await call("GET", url`/v1/models/${model.Name}/deploy?version=current&namespace=${model.Namespace}`);
    await call("DELETE", url`/v1/job/${model.Name}?namespace=${model.Namespace}`);
  }
  return (
    <Action
      danger
      label="Undeploy"
      title={`Undeploy ${model.Title}`}
      command={shell`rxvision model undeploy ${model.Name}`}
      run={run}
    >
      <p>This stops the job {model.Name}. The model stays in the registry.</p>
    </Action>
  );
}

function Trial({ version: { Trial, TrialWarning } }: { version: Version }) {
  if (!TrialWarning) return "passed";
  return (
    <span className="badge warn" title={TrialWarning}>
      {Trial === "failed" ? "failed" : "not tried"}
    </span>
  );
}

function Lineage({ version: { Origin, MLflow, Source, From } }: { version: Version }) {
  const { MLflowPort } = useSession();
  const mlflow = (text: string, path: string) =>
    MLflowPort ? (
      <a href={`${location.protocol}//${location.hostname}:${MLflowPort}/#${path}`} target="_blank" rel="noreferrer">
        {text}
      </a>
    ) : (
      text
    );
  const job = (namespace: string, id: string) => (
    <span>
      job <Link to={jobPath(namespace, id)}>{id}</Link>
    </span>
  );
  if (Source) return Source;
  if (!Origin && !MLflow?.length) return From || <span className="muted">pushed directly</span>;
  return (
    <span className="row">
      {Origin && job(Origin.Namespace, Origin.JobID)}
      {MLflow?.map((from, i) => (
        <span key={i} className="row">
          {mlflow(
            `MLflow ${from.Name} ${from.From.Version}`,
            url`/models/${from.Name}/versions/${from.From.Version}?workspace=${from.Namespace}`,
          )}
          {from.RunID && mlflow(`run ${short(from.RunID)}`, url`/runs/${from.RunID}?workspace=${from.Namespace}`)}
          {from.JobID && !Origin && job(from.Namespace, from.JobID)}
          {from.CheckpointID && <span>checkpoint {short(from.CheckpointID)}</span>}
        </span>
      ))}
    </span>
  );
}

const tensors = (specs: Version["Inputs"]) =>
  specs?.map((t) => (
    <code key={t.Name} className="line">
      {t.Name} {t.Datatype} [{t.Shape?.join(", ")}]
    </code>
  ));

const fewFiles = 8;

function Contents({ version: v }: { version: Version }) {
  const [all, setAll] = useState(false);
  const files = (!v.Source && v.Files) || [];
  return (
    <Card
      title={`Version ${v.Version}`}
      aside={
        files.length > fewFiles && (
          <button onClick={() => setAll(!all)}>{all ? "Show fewer" : `Show all ${files.length} files`}</button>
        )
      }
    >
      <Facts
        of={{
          API: { openai: "OpenAI", oip: "Open Inference Protocol" }[v.Protocol],
          "The server's own weights": v.Source,
          ...Object.fromEntries((v.Texts ?? []).map((task) => [task.Title, task.Settings])),
          Inputs: !v.Files && tensors(v.Inputs),
          Outputs: !v.Files && tensors(v.Outputs),
        }}
      />
      <Table
        rows={all ? files : files.slice(0, fewFiles)}
        columns={[
          ["File", (file) => <code>{file.Path}</code>],
          ["Size", (file) => bytes(file.Size), "tight number"],
        ]}
      />
    </Card>
  );
}

const Features = ({ all }: { all: Schema["console.Features"][] }) => (
  <Card title="Features">
    <Table
      rows={all.flatMap((f) => f.Inputs?.map((input) => ({ ...f, input })) ?? [])}
      columns={[
        ["Input", (f) => <code>{f.input.Name}</code>],
        ["Features, in order", (f) => f.input.Features?.map((feature) => feature.Name).join(", ")],
        ["Entity keys", (f) => f.Keys?.map((key) => key.Name).join(", ")],
        ["Feature service", (f) => `${f.Service} in ${f.Project}`, "wide"],
        ["Job", (f) => f.JobID, "wide"],
      ]}
    />
  </Card>
);

function History({ name }: { name: string }) {
  const history = useRead<Move[]>(url`/v1/models/${name}/history`, ["models"]);
  return (
    <Card title="History">
      <Load from={history}>
        {(moves) => (
          <Table
            rows={moves.toSorted((a, b) => b.Index - a.Index)}
            empty={<Empty>No alias has moved yet.</Empty>}
            columns={[
              ["When", (m) => <Ago time={m.Time / 1e6} />, "tight"],
              ["Change", (m) => `${m.Alias}: ${m.Kind}, ${m.From || "none"} → ${m.To || "none"}`],
              ["By", (m) => m.By, "wide"],
              [
                "Result",
                (m) => (
                  <>
                    <Badge state={m.Status} /> {m.Rollouts?.find((r) => r.Description)?.Description}
                  </>
                ),
              ],
            ]}
          />
        )}
      </Load>
    </Card>
  );
}

export function Model({ name }: { name: string }) {
  const session = useSession();
  const page = useRead<ModelPage>(url`/v1/console/model/${name}`, ["models", "jobs", "allocations"]);
  const about = page.data && (
    <>
      <Badge state={page.data.State} /> <span>{count(page.data.Ready, "replica")}</span>{" "}
      {page.data.Namespace && <span>tenant {page.data.Namespace}</span>}
      {page.data.Title !== name && <span>stored as {name}</span>}
      <span>{page.data.Description}</span>
    </>
  );
  return (
    <Page title={page.data?.Title ?? name} parent={["Models", "/ui/models"]} about={about}>
      <Load from={page}>
        {(model) => {
          const aliases = Object.entries(model.Aliases ?? {});
          const versions = model.Versions ?? [];
          const moves = may(model, "model:alias");
          return (
            <>
              {model.Rollouts?.map((rollout) => (
                <Rollout key={rollout.ID} rollout={rollout} />
              ))}
              <div className="columns">
                {may(model, "model:infer") &&
                  versions.some((v) => v.Ready || v.Wanted) &&
                  (session.Gateway ? (
                    <TryIt model={model} />
                  ) : (
                    <Card title="Try it">
                      <Empty command="rxvision server --gateway-url https://GATEWAY">
                        To try models here, tell the servers where the gateway is:
                      </Empty>
                    </Card>
                  ))}
                <div className="stack">
                  <Card title="Aliases">
                    <Table
                      rows={aliases}
                      id={([alias]) => alias}
                      empty={
                        <Empty command={shell`rxvision model promote ${name} production`}>
                          The model has no aliases. Create one:
                        </Empty>
                      }
                      columns={[
                        ["Alias", ([alias]) => <b>{alias}</b>],
                        [
                          "Version",
                          ([alias, version]) => (
                            <span className="row spread">
                              {version} {moves && <RollBack model={name} alias={alias} version={version} />}
                            </span>
                          ),
                        ],
                      ]}
                    />
                  </Card>
                  {versions[0] && <Contents version={versions[0]} />}
                </div>
              </div>
              {model.Features && <Features all={model.Features} />}
              <Traffic model={name} />
              <Card
                title="Versions"
                aside={
                  model.TotalVersions > versions.length && (
                    <span className="muted">
                      {versions.length} of {number(model.TotalVersions)}
                    </span>
                  )
                }
              >
                <Table
                  rows={versions}
                  id={(v) => v.Version}
                  columns={[
                    [
                      "Version",
                      (v) => (
                        <span className="row">
                          <b>{v.Version}</b>
                          {aliases.map(
                            ([alias, at]) =>
                              at === v.Version && (
                                <Badge key={alias} state="used">
                                  {alias}
                                </Badge>
                              ),
                          )}
                        </span>
                      ),
                    ],
                    [
                      "Pushed",
                      (v) => (
                        <>
                          <Ago time={v.Created} /> {v.Submitter && `by ${v.Submitter}`}
                        </>
                      ),
                      "wide",
                    ],
                    ["Size", (v) => (v.Source ? "–" : bytes(v.Bytes)), "wide"],
                    ["Digest", (v) => <code title={v.Digest}>{v.Digest.slice(7, 19)}</code>, "wide"],
                    ["Trial", (v) => <Trial version={v} />],
                    ["Lineage", (v) => <Lineage version={v} />],
                    [
                      "Replicas",
                      (v) => (
                        <span className="row spread">
                          {v.Ready} {moves && <Promote model={model} version={v.Version} warning={v.TrialWarning} />}
                        </span>
                      ),
                    ],
                  ]}
                />
              </Card>
              {!versions[0]?.Files && <Evaluations model={model} />}
              <Card
                title="Served by"
                aside={
                  moves &&
                  may(session, "submit-job") &&
                  !versions[0]?.Files && (
                    <span className="row">
                      <Deploy model={model} />
                      {model.Jobs?.some((j) => j.ID === name) && <Undeploy model={model} />}
                    </span>
                  )
                }
              >
                <Table
                  rows={model.Jobs}
                  columns={jobColumns}
                  empty={
                    <Empty
                      command={
                        versions[0]?.Files ? "rxvision job run JOB.nomad.hcl" : shell`rxvision model deploy ${name}`
                      }
                    >
                      No job that you may read serves this model.{" "}
                      {versions[0]?.Files ? "Run one with rx_model in its task's meta block" : "Deploy it"}:
                    </Empty>
                  }
                />
              </Card>
              <History name={name} />
            </>
          );
        }}
      </Load>
    </Page>
  );
}
