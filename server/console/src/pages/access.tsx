// Teams, people and API keys.
import { type InputHTMLAttributes, type ReactNode, useState } from "react";
import { call, may, type Schema, url, useRead, useSession } from "../api";
import { number, operands, shell } from "../format";
import { Action, Ago, Badge, Card, Command, Dialog, Empty, Load, Page, Select, Table } from "../parts";
import { jobPath, Link } from "../router";

type Team = Schema["apitype.Team"];
type Person = Schema["apitype.Person"];
/** Shows the result of a change, such as a secret, until the user closes it. */
type Show = (title: string, content: ReactNode) => void;

const refresh = 10_000;

/** Returns the value of an input, the input with its label, and a function that restores the initial value. */
function useField(label: string, initial = "", attributes: InputHTMLAttributes<HTMLInputElement> = {}) {
  const [value, set] = useState(initial);
  const input = (
    <label>
      {label}
      <input required autoComplete="off" value={value} onChange={(event) => set(event.target.value)} {...attributes} />
    </label>
  );
  return [value.trim(), input, () => set(initial)] as const;
}

function EditTeam({ team }: { team?: Team }) {
  const [name, nameInput, clearName] = useField("Name", team?.Name, { readOnly: !!team });
  const [gpus, gpusInput] = useField("GPUs", String(team?.GPUs ?? 1), { type: "number", min: 0 });
  return (
    <Action
      label={team ? "Change quota" : "Add team"}
      title={team ? `Change the quota of ${team.Name}` : "Add a team"}
      command={shell`rxvision team add --gpus ${gpus} ` + operands(name || "NAME")}
      onOpen={clearName}
      run={() => call("PUT", url`/v1/teams/${name}`, { GPUs: +gpus })}
    >
      <p>A team has its own jobs, secrets and models. Its jobs wait while they would exceed its GPUs.</p>
      {nameInput}
      {gpusInput}
    </Action>
  );
}

/** Returns the flag with the fingerprint of the region's CA: the first 128 bits of its SHA-256. */
async function pinFlag(): Promise<string> {
  const { CA } = await call<Schema["apitype.Region"]>("GET", "/v1/status/region");
  if (!CA) return "";
  const certificate = Uint8Array.from(atob(CA.split("-----")[2]), (c) => c.charCodeAt(0));
  const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", certificate), 0, 16);
  return " --ca-pin " + [...digest].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

function AddPerson({ team, show }: { team: string; show: Show }) {
  const [name, nameInput, clearName] = useField("Name");
  const [role, setRole] = useState("member");
  async function add() {
    const pin = await pinFlag();
    const body = { Team: team, Role: role };
    const { Secret } = await call<Schema["apitype.PersonAdded"]>("PUT", url`/v1/people/${name}`, body);
    show(
      `${name} is a ${role} of ${team}`,
      <>
        <p>They log in with this command. {pin && "Omit --ca-pin if this address has a public certificate."}</p>
        <Command>{shell`rxvision login ${location.origin} --team ${team}` + pin}</Command>
        <p>{Secret ? "It asks for this token, which cannot be shown again:" : "Their token is unchanged."}</p>
        {Secret && <Command>{Secret}</Command>}
      </>,
    );
  }
  return (
    <Action
      label="Add person"
      title={`Add a person to ${team}`}
      command={shell`rxvision user add --team ${team} --role ${role} ` + operands(name || "NAME")}
      onOpen={clearName}
      run={add}
    >
      <p>A viewer reads jobs, logs, files and models. A member also runs, deploys and calls them.</p>
      {nameInput}
      <Select label="Role" value={role} set={setRole} options={["member", "viewer"]} />
    </Action>
  );
}

function Teams({ show }: { show: Show }) {
  const { ACL } = useSession();
  const actions = (team: Team) => (
    <div className="row end">
      <EditTeam team={team} />
      {ACL && <AddPerson team={team.Name} show={show} />}
    </div>
  );
  return (
    <Card title="Teams" aside={<EditTeam />}>
      <Load from={useRead<Team[]>("/v1/teams", ["tenants"], refresh)}>
        {(teams) => (
          <Table
            rows={teams}
            id={(team) => team.Name}
            empty={<Empty>There are no teams yet.</Empty>}
            columns={[
              ["Team", (team) => team.Name],
              ["Models", (team) => `${team.Name}-*`, "wide"],
              ["GPU quota", (team) => team.GPUs ?? "unlimited"],
              ["Actions", actions, "number"],
            ]}
          />
        )}
      </Load>
    </Card>
  );
}

function Removed({ result }: { result: Schema["apitype.PersonRemoved"] }) {
  return (
    <>
      {result.AuthMethod && (
        <p className="notice warn">They can log in again until the provider of {result.AuthMethod} refuses them.</p>
      )}
      {result.RevokedKeys && <p>Revoked keys: {result.RevokedKeys.join(", ")}</p>}
      {result.HandedKeys && <p>They still know the secrets of these keys: {result.HandedKeys.join(", ")}</p>}
      <Table
        rows={result.Jobs}
        empty={<p>They have no unfinished jobs.</p>}
        columns={[
          ["Unfinished job", (job) => <Link to={jobPath(job.Namespace, job.ID)}>{job.ID}</Link>],
          ["Team", (job) => job.Namespace],
        ]}
      />
    </>
  );
}

function RemovePerson({ person, people, show }: { person: Person; people: Person[]; show: Show }) {
  const [team, setTeam] = useState("");
  const [heir, setHeir] = useState("");
  const teams = Object.keys(person.Roles ?? {});
  const heirs = people.filter((other) => other !== person && !other.AuthMethod).map((other) => other.Name);
  const flags = (team && shell`--team ${team} `) + (heir && shell`--keys-to ${heir} `);
  async function remove() {
    const path = url`/v1/people/${person.Name}?team=${team}&keys_to=${heir}`;
    show(`Removed ${person.Name}`, <Removed result={await call("DELETE", path)} />);
  }
  return (
    <Action
      danger
      label="Remove"
      title={`Remove ${person.Name}`}
      command={"rxvision user remove " + flags + operands(person.Name)}
      onOpen={() => {
        setTeam("");
        setHeir("");
      }}
      run={remove}
    >
      <p>Their access ends, including open shells. Their jobs go on.</p>
      {teams.length > 1 && <Select label="From" value={team} set={setTeam} options={[["", "all teams"], ...teams]} />}
      {person.Keys > 0 && (
        <Select label="Keys go to" value={heir} set={setHeir} options={[["", "nobody: revoke them"], ...heirs]} />
      )}
    </Action>
  );
}

function People({ show }: { show: Show }) {
  const me = useSession().Token;
  const roles = (p: Person) => Object.entries(p.Roles ?? {}).map(([team, role]) => `${role} of ${team}`);
  return (
    <Card title="People">
      <Load from={useRead<Person[]>("/v1/people", [], refresh)}>
        {(people) => (
          <Table
            rows={people}
            id={(p) => p.Name}
            columns={[
              ["Person", (p) => p.Name],
              ["Access", (p) => (p.Management ? "management" : roles(p).join(", "))],
              ["Login", (p) => p.AuthMethod || "token", "wide"],
              ["Keys", (p) => p.Keys, "wide number"],
              ["Actions", (p) => p.Name !== me && <RemovePerson person={p} people={people} show={show} />, "number"],
            ]}
          />
        )}
      </Load>
    </Card>
  );
}

function CreateKey({ show }: { show: Show }) {
  const optional = { type: "number", min: 1, required: false };
  const [name, nameInput, clearName] = useField("Name");
  const [modelText, modelsInput] = useField("Models, separated by commas");
  const [days, daysInput] = useField("Lifetime in days", "", { ...optional, max: 3650, placeholder: "90" });
  const [rate, rateInput] = useField("Requests per minute", "", { ...optional, placeholder: "unlimited" });
  const models = modelText.split(/[\s,]+/).filter(Boolean);
  const limits = (days && shell`--expires ${days}d `) + (rate && shell`--rate ${rate}/m `);
  async function create() {
    const body = { Name: name, Models: models, Lifetime: +days * 86_400e9, PerMinute: +rate };
    const key = await call<Schema["apitype.Key"]>("PUT", "/v1/keys", body);
    show(
      `Key ${name}`,
      <>
        <p>
          Send this secret as a bearer token. It cannot be shown again, and expires <Ago time={key.Expires} />.
        </p>
        <Command>{key.Secret!}</Command>
      </>,
    );
  }
  return (
    <Action
      label="Create key"
      title="Create a key"
      command={shell`rxvision key create --model ${models.join(",") || "MODEL"} ` + limits + operands(name || "NAME")}
      onOpen={clearName}
      run={create}
    >
      <p>The key may call these models for as long as you may.</p>
      {nameInput}
      {modelsInput}
      {daysInput}
      {rateInput}
    </Action>
  );
}

const revoke = (key: Schema["apitype.Key"]) => (
  <Action
    danger
    label="Revoke"
    title={`Revoke ${key.Name}`}
    command={shell`rxvision key revoke ${key.AccessorID}`}
    run={() => call("DELETE", url`/v1/keys/${key.AccessorID}`)}
  >
    <p>Gateways refuse the key within 5 seconds.</p>
  </Action>
);

const keyModels = (key: Schema["apitype.Key"]) =>
  key.Models?.map((model) => (
    <div key={model}>
      {model} {key.Denied?.includes(model) && <Badge state="failed">no longer allowed</Badge>}
    </div>
  ));

function Keys({ show }: { show: Show }) {
  return (
    <Card title="Keys" aside={<CreateKey show={show} />}>
      <Load from={useRead<Schema["apitype.Key"][]>("/v1/keys", [], refresh)}>
        {(keys) => (
          <Table
            rows={keys}
            id={(key) => key.AccessorID}
            empty={<Empty>A key lets an application call some of your models, and nothing else.</Empty>}
            columns={[
              ["Key", (key) => key.Name],
              ["Owner", (key) => key.Owner, "wide"],
              ["Models", keyModels],
              ["Expires", (key) => <Ago time={key.Expires} />, "wide"],
              ["Limit per minute", (key) => (key.PerMinute ? number(key.PerMinute) : "none"), "wide number"],
              ["Requests this month", (key) => number(key.Requests), "wide number"],
              ["Actions", revoke, "number"],
            ]}
          />
        )}
      </Load>
    </Card>
  );
}

export function Access() {
  const session = useSession();
  const manages = may(session, "management");
  const [result, setResult] = useState<{ title: string; content: ReactNode }>();
  const show: Show = (title, content) => setResult({ title, content });
  return (
    <Page title="Access">
      {manages && <Teams show={show} />}
      {manages && session.ACL && <People show={show} />}
      {session.ACL ? (
        <Keys show={show} />
      ) : (
        <Empty command="rxvision server init">People and keys need a region with access control:</Empty>
      )}
      {result && (
        <Dialog label={result.title} close={() => setResult(undefined)}>
          <form onSubmit={(event) => event.preventDefault()}>
            <h2>{result.title}</h2>
            {result.content}
            <div className="row end">
              <button type="button" className="primary" onClick={() => setResult(undefined)}>
                Close
              </button>
            </div>
          </form>
        </Dialog>
      )}
    </Page>
  );
}
