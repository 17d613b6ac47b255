import { useMutation, useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { APIError, askTabsForToken, call, request, setToken, token } from "../api";
import { Command, Problem } from "../parts";
import { navigate } from "../router";

const callback = "/ui/settings/tokens"; // as in Nomad, so that an auth method's AllowedRedirectURIs can stay

export type Offer = { Name: string; SecretID: string };

/** Completes a login at an identity provider, or returns the token that a link of `nomad ui -authenticate` offers. */
export async function finishLogin(): Promise<Offer | undefined> {
  const address = new URL(location.href);
  const param = (name: string) => address.searchParams.get(name) ?? "";
  const once = param("ott");
  if (once) {
    address.searchParams.delete("ott");
    navigate(address.href, true);
    const exchange = { OneTimeSecretID: once };
    return (await call<{ Token: Offer }>("POST", "/v1/acl/token/onetime/exchange", exchange)).Token;
  }
  if (address.pathname !== callback) return;

  const { attempt, back } = JSON.parse(sessionStorage.getItem("login") ?? "{}");
  sessionStorage.removeItem("login");
  navigate(back ?? "/ui/", true);
  if (!attempt) throw new Error("This tab has not started a login. Try again.");
  if (param("error")) throw new Error(`The identity provider refused: ${param("error_description") || param("error")}`);
  const answer = { ...attempt, State: param("state"), Code: param("code"), Iss: param("iss") };
  setToken((await call<{ SecretID: string }>("POST", "/v1/acl/oidc/complete-auth", answer)).SecretID);
}

const destination = () => (location.pathname === "/ui/login" ? "/ui/" : location.pathname + location.search);

async function startOIDC(AuthMethodName: string) {
  const attempt = { AuthMethodName, RedirectURI: location.origin + callback, ClientNonce: crypto.randomUUID() };
  const { AuthURL } = await call<{ AuthURL: string }>("POST", "/v1/acl/oidc/auth-url", attempt);
  if (!/^https?:/.test(AuthURL)) throw new Error("The identity provider's address is not an HTTP URL.");
  sessionStorage.setItem("login", JSON.stringify({ attempt, back: destination() }));
  location.assign(AuthURL);
}

async function acceptToken(secret: string) {
  await request("/v1/console/session", {}, secret).catch((error) => {
    throw error instanceof APIError && error.status === 403
      ? new Error("This token is unknown or has expired.")
      : error;
  });
  navigate(destination(), true);
  setToken(secret);
}

/** Asks before using a link's token. Anyone can send such a link, and would then own what the user submits. */
export const ConfirmLogin = ({ offer, done }: { offer: Offer; done: () => void }) => (
  <main className="login">
    <div className="card">
      <h1 className="brand">
        <img src="/ui/icon.svg" alt="" /> Log in with this link?
      </h1>
      <p>
        It logs you in as <b>{offer.Name || "a token without a name"}</b>
        {token() && ", in place of your current login"}.
      </p>
      <p className="muted">
        Continue only if you have just run <code>nomad ui -authenticate</code>. If someone sent you the link, they could
        see the jobs that you submit.
      </p>
      <div className="row end">
        <button onClick={done}>Cancel</button>
        <button
          className="primary"
          onClick={() => {
            setToken(offer.SecretID);
            done();
          }}
        >
          Continue
        </button>
      </div>
    </div>
  </main>
);

export function Login({ error }: { error: Error | null }) {
  const [secret, setSecret] = useState("");
  const methods = useQuery({
    queryKey: ["auth methods"],
    queryFn: () => call<{ Name: string; Type: string }[] | null>("GET", "/v1/acl/auth-methods"),
    meta: { topics: [] },
  });
  const login = useMutation({
    mutationFn: (method?: string) => (method ? startOIDC(method) : acceptToken(secret.trim())),
  });
  useEffect(() => {
    document.title = "Log in · rxvision";
    askTabsForToken();
  }, []);
  return (
    <main className="login">
      <form
        className="card"
        onSubmit={(event) => {
          event.preventDefault();
          login.mutate(undefined);
        }}
      >
        <h1 className="brand">
          <img src="/ui/icon.svg" alt="" /> Log in to rxvision
        </h1>
        {methods.data?.map(
          ({ Name, Type }) =>
            Type === "OIDC" && (
              <button key={Name} type="button" onClick={() => login.mutate(Name)}>
                Log in with {Name}
              </button>
            ),
        )}
        <label>
          ACL token
          <input
            type="password"
            required
            autoFocus
            autoComplete="off"
            value={secret}
            onChange={(e) => setSecret(e.target.value)}
          />
        </label>
        <button className="primary" disabled={login.isPending}>
          Log in
        </button>
        <Problem error={login.error ?? error} />
        <p className="muted">No token yet? An operator can create one for you:</p>
        <Command>rxvision user add NAME --team TEAM</Command>
      </form>
    </main>
  );
}
