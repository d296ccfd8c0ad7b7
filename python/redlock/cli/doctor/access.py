"""Doctor checks that clients can use each server: connectivity, ACL permissions, Lua, the test lock and TLS."""

from collections.abc import Iterator

from redlock.cli.doctor.facts import ACL_PERMISSIONS, BASIC, DATABASE_DENIED
from redlock.cli.doctor.findings import ON_EVERY_NODE, Deployment, Finding, unknown_finding


def check_connectivity(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.servers:
        if server.error is not None:
            yield Finding(
                "connectivity",
                "error",
                server.name,
                f"is unavailable: {server.error}",
                "the server cannot grant locks"
                + (", so fewer additional failures can be tolerated" if len(deployment.servers) > 1 else ""),
                _connectivity_remedy(server.error),
            )


def _connectivity_remedy(error: str) -> str:
    if error == DATABASE_DENIED:
        return (
            "select the database in which all your clients lock, as in redis://host/3\n"
            "the user needs +select for any database but 0 and, if it has a db= rule, that database in the rule"
        )
    return "start the server, allow network access to it, or correct the URL and credentials"


def check_acl(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.denied is None:
            yield unknown_finding("acl", server, "ACL DRYRUN is not allowed or not supported (it requires Redis 7)")
        elif missing := sorted(f"+{command}" for command in server.denied):
            features = [name for name, needed in ACL_PERMISSIONS.items() if set(needed.split()).intersection(missing)]
            yield Finding(
                "acl",
                "error" if BASIC in features else "warning",
                server.name,
                f"does not grant the user {' '.join(missing)}",
                f"these permissions are required for: {'; '.join(features)}",
                f"grant them with ACL SETUSER {ON_EVERY_NODE}, and update the configuration or ACL file\n"
                "if the user is restricted to a key pattern, pass a matching --name"
                + ("" if BASIC in features else "\nif you can do without these features, pass --ignore acl"),
            )

        for sentinel, rules in server.sentinel_denied.items():
            yield Finding(
                "acl",
                "warning",
                sentinel,
                f"does not grant the sentinel user {' '.join(rules)}",
                "clients cannot subscribe to failovers, so they query the sentinel before every command, "
                "and notice a failover later",
                "grant the permissions with ACL SETUSER on every sentinel, and update its configuration or ACL file",
            )


def check_commands(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.has_eval is None:
            errors = server.test_lock_errors
            test_lock_ran_script = errors is not None and "lock" not in errors and "release" not in errors
            if not test_lock_ran_script:
                yield unknown_finding("commands", server, "EVAL is not allowed")
        elif not server.has_eval:
            yield Finding(
                "commands",
                "error",
                server.name,
                "cannot run Lua scripts",
                "locks require Lua scripts, so this server is not used for locking",
                "stop all clients, wait for your longest TTL, min_hold or extension, "
                "and then switch to a server that supports Lua scripts",
            )


_FAILED_STEP_EFFECTS = {
    "lock": "the server cannot grant locks",
    "extend": "leases cannot be extended, so they expire after their TTL",
    "status": "`status` and `locked` do not work",
    "release": "locks cannot be released, so they stay held until they expire",
}
# Inside a script, a denial has the generic code ERR. Its text mentions the ACL only since Redis 7.
_DENIAL_TEXTS = ("NOPERM", "ACL", "The user executing the script")


def check_test_lock(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        for step, reply in (server.test_lock_errors or {}).items():
            yield Finding(
                "test-lock",
                "error" if step in ("lock", "release") else "warning",
                server.name,
                f"failed the {step} step: {reply}",
                _FAILED_STEP_EFFECTS[step],
                _test_lock_remedy(reply),
            )


def _test_lock_remedy(reply: str) -> str:
    if any(text in reply for text in _DENIAL_TEXTS):
        return "check the user's ACL permissions; if the user is restricted to a key pattern, pass a matching --name"
    return "check that the URL points to a master that has free memory and replies within your timeouts"


def check_tls(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.servers:
        if server.is_delegated:
            message = "has a certificate, key or setting that rustls does not support; falling back to redis-py"
            impact = (
                "calls are slower, waiters poll, renewals need the GIL, and restart_guard and min_replicas don't work"
            )
            remedy = (
                "unless a setting such as ssl_password or ssl_ciphers is the cause, "
                "use X.509 v3 certificates with a subjectAltName, signed with SHA-256 by an RSA or P-256 key"
            )
            yield Finding("tls", "warning", server.name, message, impact, remedy)
        if server.is_tls_verified is False:
            yield Finding(
                "tls",
                "error",
                server.name,
                "is accessed without certificate verification",
                "an attacker on the network can impersonate the server and obtain the password",
                "remove ssl_cert_reqs, set ssl_check_hostname=true, and set ssl_ca_certs to your CA file",
            )
        elif server.is_tls_verified is None and server.is_remote:
            if server.has_password:
                message = "receives the password unencrypted"
                impact = "other machines on the network can read the password"
            else:
                message = "is accessed without TLS or a password"
                impact = "any client can acquire or release any lock"
            remedy = (
                "if the server has a TLS port, use it with a rediss:// URL; "
                "connect as a dedicated ACL user (this does not keep other clients out)"
            )
            yield Finding("tls", "warning", server.name, message, impact, remedy)
