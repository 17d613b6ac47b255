import { useState } from "react";
import { call, may, type Schema, url, useRead, useSession } from "../api";
import { GPUStrip } from "../charts";
import { bytes, number, operands, shell, short } from "../format";
import { Action, Badge, Card, Empty, Events, Facts, List, Load, Page, Select, Table } from "../parts";
import { jobPath, Link, nodePath } from "../router";

type NodePage = Schema["console.Node"];

const cloud = (n: Schema["console.NodeRow"]) => [n.Cloud, n.Spot && "spot"].filter(Boolean).join(", ");

export const Nodes = () => (
  <Page title="Nodes">
    <List<Schema["console.NodeRow"]>
      of="nodes"
      topics={["nodes", "allocations"]}
      empty={
        <Empty command="rxvision node intro">No node has joined yet. Create a token with which an agent can:</Empty>
      }
      columns={[
        [
          "Node",
          (n) => (
            <Link to={nodePath(n.ID)} title={n.Name}>
              {n.Name}
            </Link>
          ),
        ],
        ["State", (n) => <Badge state={n.State} />],
        ["GPUs", (n) => <GPUStrip letters={n.GPUs} />],
        ["GPU model", (n) => n.GPUModel, "wide main"],
        ["Pool", (n) => n.Pool, "wide"],
        ["Cloud group", cloud, "wide"],
        ["Allocations", (n) => number(n.Allocs), "wide number"],
      ]}
    />
  </Page>
);

function Drain({ node }: { node: NodePage }) {
  const [minutes, setMinutes] = useState("60");
  const drain = (body: object) => call("PUT", url`/v1/node/${node.ID}/drain`, body);
  const drained = ["draining", "ineligible"].includes(node.State);
  return (
    <>
      {drained && (
        <Action
          label="Return to service"
          title={`Return ${node.Name} to service`}
          command={shell`rxvision node drain --undo ${short(node.ID)}`}
          run={() => drain({ DrainSpec: null, MarkEligible: true })}
        >
          <p>Any drain ends, and the node gets new allocations again.</p>
        </Action>
      )}
      {node.State !== "draining" && (
        <Action
          danger
          label="Drain"
          title={`Drain ${node.Name}`}
          command={shell`rxvision node drain --deadline ${minutes}m ${short(node.ID)}`}
          run={() => drain({ DrainSpec: { Deadline: +minutes * 60e9 } })}
        >
          <p>
            The node gets no new allocations, and its services move to other nodes. Whatever still runs at the deadline
            is stopped.
          </p>
          <Select
            label="Deadline"
            value={minutes}
            set={setMinutes}
            options={[
              ["5", "5 minutes"],
              ["60", "1 hour"],
              ["1440", "1 day"],
            ]}
          />
        </Action>
      )}
    </>
  );
}

function Cordon({ node, gpu }: { node: NodePage; gpu: Schema["console.GPU"] }) {
  const [reason, setReason] = useState("");
  const order = (body: Partial<Schema["apitype.DeviceOrder"]>) =>
    call("PUT", url`/v1/node/${node.ID}/devices`, { Device: gpu.ID, ...body });
  return gpu.Cordoned ? (
    <Action
      key="uncordon"
      label="Uncordon"
      title={`Uncordon ${gpu.ID}`}
      command={"rxvision node gpu uncordon " + operands(short(node.ID), gpu.ID)}
      run={() => order({ Order: "" })}
    >
      <p>The GPU gets new allocations again, if the node reports it as healthy.</p>
    </Action>
  ) : (
    <Action
      key="cordon"
      danger
      label="Cordon"
      title={`Cordon ${gpu.ID}`}
      command={"rxvision node gpu cordon " + (reason && shell`--reason ${reason} `) + operands(short(node.ID), gpu.ID)}
      run={() => order({ Order: "cordon", Reason: reason })}
    >
      <p>The GPU gets no new allocations. Those that it has keep running.</p>
      <label>
        Reason
        <input value={reason} onChange={(event) => setReason(event.target.value)} />
      </label>
    </Action>
  );
}

const holder = (h: Schema["console.Holder"]) =>
  h.JobID ? (
    <span>
      <Link to={jobPath(h.Namespace, h.JobID) + url`?alloc=${h.AllocID}`}>{h.Name}</Link> {h.Person}
    </span>
  ) : (
    "another tenant"
  );

export function Node({ id }: { id: string }) {
  const mayChange = may(useSession(), "node:write");
  const page = useRead<NodePage>(url`/v1/console/node/${id}`, ["nodes", "allocations"], 5000);
  const shown = page.data;
  return (
    <Page
      title={shown?.Name ?? short(id)}
      parent={["Nodes", "/ui/nodes"]}
      about={
        shown && (
          <>
            <Badge state={shown.State} /> <code>{id}</code>
          </>
        )
      }
      actions={shown && mayChange && <Drain node={shown} />}
    >
      <Load from={page}>
        {(node) => (
          <>
            {node.Devices && (
              <Card title="GPUs">
                <Table
                  rows={node.Devices}
                  id={(gpu) => gpu.ID}
                  columns={[
                    ["GPU", (gpu) => <code title={`${gpu.Model} ${gpu.ID}`}>{gpu.ID.slice(0, 12)}</code>, "tight"],
                    ["Busy", (gpu) => (gpu.Percent === null ? "–" : `${number(gpu.Percent)}%`), "wide"],
                    [
                      "Tasks",
                      (gpu) =>
                        gpu.Holders?.map((h, i) => (
                          <span key={i} className="line">
                            {holder(h)} {h.Milli > 0 && <span className="muted">{h.Milli / 10}%</span>}
                          </span>
                        )),
                      "wide",
                    ],
                    [
                      "State",
                      (gpu) => (
                        <span className="row spread">
                          <span>
                            <Badge state={gpu.Cordoned ? "cordoned" : gpu.State} /> {gpu.Problem}
                          </span>
                          {mayChange && <Cordon node={node} gpu={gpu} />}
                        </span>
                      ),
                    ],
                  ]}
                />
              </Card>
            )}
            <Card
              title="Allocations"
              aside={
                <span className="muted">
                  {node.Tasks?.length ?? 0} of {number(node.Allocs)} shown
                </span>
              }
            >
              <Table
                rows={node.Tasks}
                empty={<Empty>Nothing that you may read runs here.</Empty>}
                columns={[
                  ["Allocation", holder],
                  ["Tenant", (h) => h.Namespace, "wide"],
                  ["ID", (h) => <code>{short(h.AllocID)}</code>, "wide"],
                  ["State", (h) => <Badge state={h.Status} />],
                ]}
              />
            </Card>
            <Card title="Host">
              <Facts
                of={{
                  Pool: node.Pool,
                  Datacenter: node.Datacenter,
                  Cores: node.Cores,
                  Memory: bytes(node.MemoryMB * 2 ** 20),
                  GPU: node.GPUModel,
                  "Cloud group": cloud(node),
                  Instance: node.Instance,
                  Drivers: node.Drivers?.join(", "),
                }}
              />
              <Table
                rows={node.Providers}
                columns={[
                  ["Provider", (p) => p.Name, "tight"],
                  [
                    "State",
                    (p) => (
                      <>
                        <Badge state={p.Loads}>{{ true: "loads", false: "unavailable" }[p.Loads] ?? p.Loads}</Badge>{" "}
                        {p.Reason}
                      </>
                    ),
                  ],
                ]}
              />
            </Card>
            <Events events={node.Events} />
          </>
        )}
      </Load>
    </Page>
  );
}
