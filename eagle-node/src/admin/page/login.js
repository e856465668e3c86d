/* The login. The page keeps the password only in memory, and sends it with each request. */
const REFUSED_LOGINS = ["wrong_password", "locked_out"];
/* No login helps in these states. */
const NEEDS_NO_LOGIN = ["full", "starting", "provisional"];
let authorization = null, loginError = "";

/* Shows the form if the node withholds something. `sent` is the header of the request. */
function showLogin({ access, access_reason: reason }, sent) {
  if (sent !== authorization) return;
  if (REFUSED_LOGINS.includes(access)) {
    /* Each further poll would be another failed login. */
    [authorization, loginError] = [null, reason];
  }
  $("login").hidden = NEEDS_NO_LOGIN.includes(access);
  $("logout").hidden = !authorization;
  $("login-reason").className = loginError ? "bad" : "";
  text("login-reason", loginError || reason || "");
  $("keys-refusal").hidden = !reason;
  text("keys-refusal", reason || "");
  if (reason) showKeys({ prefixes: [], by_time: [], largest: [], slowest: [] });
}

document.getElementById("login").addEventListener("submit", event => {
  event.preventDefault();
  const pair = new TextEncoder().encode($("user").value + ":" + $("password").value);
  [authorization, loginError] = ["Basic " + btoa(String.fromCharCode(...pair)), ""];
  $("password").value = "";
});
document.getElementById("logout").addEventListener("click", () => { authorization = null; });
