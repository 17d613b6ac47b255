import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { may, read, type Schema, url, useRead, useSession } from "../api";
import { HeatMap, Traffic } from "../charts";
import { count, number, sum } from "../format";
import { Ago, Card, Empty, Load, Page, Problem, Table } from "../parts";
import { Link, pathOf, useParam } from "../router";
import { pushCommand } from "./models";
import { LatestTraining } from "./runs";
import { Drop, TryIt } from "./try";

const Notes = ({ notes, marked }: { notes: Schema["console.Note"][]; marked?: boolean }) => (
  <ul className="notes">
    {notes.map((note, i) => (
      <li key={i}>
        {marked && <span className={`badge ${note.Severe ? "bad" : "warn"}`}>{note.Severe ? "fault" : "waits"}</span>}
        <span>
          <Link to={pathOf(note)}>{note.Name}</Link>{" "}
          {note.Namespace && note.Namespace !== "default" && <span className="muted">({note.Namespace}) </span>}
          {note.Text}
        </span>
        <Ago time={note.Time} />
      </li>
    ))}
  </ul>
);

const Tile = (props: { to: string; label: string; value: number; detail: string }) => (
  <Link to={props.to} className="card tile">
    <span className="muted">{props.label}</span>
    <b>{number(props.value)}</b>
    <span className="muted">{props.detail}</span>
  </Link>
);

function GPUs() {
  const gpus = useRead<Schema["console.NodeGPUs"][] | null>("/v1/console/gpus", ["nodes", "allocations"], 10_000);
  return (
    <Card title="GPUs">
      <Load from={gpus}>
        {(nodes) =>
          nodes ? (
            <HeatMap nodes={nodes} />
          ) : (
            <Empty command="rxvision dev --simulate-gpus 2x4">
              No node has a GPU, so models run on CPUs. <code>rxvision doctor</code> shows what a host lacks. To watch
              the scheduler on simulated GPUs:
            </Empty>
          )
        }
      </Load>
    </Card>
  );
}

/** A photo goes only to a model that the user has chosen, unless the region has one user and an obvious model. */
function TryServing({ models }: { models: Schema["console.ModelRow"][] }) {
  const obvious = models.length === 1 ? models[0] : models.find((m) => m.Name === "resnet18"); // the demo's
  const [only, setOnly] = useState(!useSession().ACL && obvious ? obvious.Name : "");
  const [name, setName] = useParam("model", only);
  const [photo, setPhoto] = useState<File>();
  const model = useQuery({
    ...read<Schema["console.Model"]>(url`/v1/console/model/${name}`, ["models"]),
    enabled: !!name,
  });
  const other = models.length > 1 && (
    <button
      onClick={() => {
        setPhoto(undefined);
        setOnly("");
        setName("");
      }}
    >
      Other model
    </button>
  );
  if (name && model.isSuccess) return <TryIt key={name} model={model.data} photo={photo} choice={other} />;
  if (name && model.isPending) return <Card title="Try it" />;
  return (
    <Card title="Try it">
      <Drop take={setPhoto} />
      <Problem error={model.error} />
      <p role="status" className={photo ? "notice warn" : "muted"}>
        {photo ? `Choose the model that gets ${photo.name}.` : "Choose a model."} Its tenant can see what you send.
      </p>
      <div className="row">
        {models.map((m) => (
          <button key={m.Name} className="choice" onClick={() => setName(m.Name)}>
            {m.Title} <span className="muted">{m.Namespace}</span>
          </button>
        ))}
      </div>
    </Card>
  );
}

export function Overview() {
  const session = useSession();
  const overview = useRead<Schema["console.Overview"]>("/v1/console/overview", ["jobs", "nodes", "models"], 10_000);
  return (
    <Page title="Overview">
      <Load from={overview}>
        {({ Problems, TotalProblems, Jobs, Nodes, Models, Serving, Queues, Changes }) => (
          <>
            {Problems?.length ? (
              <Card
                title="Needs attention"
                aside={
                  TotalProblems > Problems.length && (
                    <span className="muted">
                      {Problems.length} of {number(TotalProblems)}
                    </span>
                  )
                }
              >
                <Notes notes={Problems} marked />
              </Card>
            ) : (
              <p className="notice good">Nothing needs attention.</p>
            )}
            <div className="tiles">
              {may(session, "model:read") && (
                <Tile to="/ui/models" label="Models" value={Models} detail="in the registry" />
              )}
              {may(session, "list-jobs") && (
                <>
                  <Tile
                    to="/ui/jobs?state=running"
                    label="Jobs running"
                    value={Jobs?.running ?? 0}
                    detail={`of ${number(sum(Object.values(Jobs ?? {})))}`}
                  />
                  <Tile
                    to="/ui/jobs?state=waiting"
                    label="Jobs waiting"
                    value={Jobs?.waiting ?? 0}
                    detail="to be placed"
                  />
                </>
              )}
              {Nodes && (
                <Tile
                  to="/ui/nodes"
                  label="Nodes ready"
                  value={Nodes.ready ?? 0}
                  detail={`of ${number(sum(Object.values(Nodes)))}`}
                />
              )}
            </div>
            <div className="columns">
              {session.Gateway && Serving && <TryServing models={Serving} />}
              {!Models && may(session, "model:read") && (
                <Card title="Models">
                  <Empty command={pushCommand}>There are no models yet. Deploy one:</Empty>
                </Card>
              )}
              <div className="stack">
                {may(session, "list-jobs") && <LatestTraining />}
                {Nodes && <GPUs />}
              </div>
            </div>
            {Models > 0 && <Traffic />}
            <div className="columns">
              <Card title="Queues" aside={may(session, "list-jobs") && <Link to="/ui/queue">In order</Link>}>
                <Table
                  rows={Queues}
                  empty={<Empty>No job waits.</Empty>}
                  columns={[
                    ["Tenant", (q) => <Link to={url`/ui/jobs?state=waiting&q=@${q.Namespace}`}>{q.Namespace}</Link>],
                    ["Waiting", (q) => `${count(q.Allocs, "allocation")} in ${count(q.Jobs, "job")}`],
                    ["Oldest", (q) => <Ago time={q.Oldest} />, "number"],
                  ]}
                />
              </Card>
              <Card title="Recent changes">
                {Changes?.length ? <Notes notes={Changes} /> : <Empty>Nothing has changed yet.</Empty>}
              </Card>
            </div>
          </>
        )}
      </Load>
    </Page>
  );
}
