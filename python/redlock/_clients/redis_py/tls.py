"""Translates the ``ssl_*`` settings of a redis-py connection into the ``tls`` argument of an endpoint."""

import contextlib
import os
import ssl
import sys
from typing import Any, cast

from redlock._clients.redis_py.settings import Connection, NotNativeError

_CERT_REQS = {ssl.CERT_NONE: "none", ssl.CERT_OPTIONAL: "optional", ssl.CERT_REQUIRED: "required"}
# The flags set by `ssl.create_default_context`, which redis-py calls.
_DEFAULT_VERIFY_FLAGS = (
    ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN if sys.version_info >= (3, 13) else ssl.VerifyFlags(0)
)
_SUPPORTED_VERIFY_FLAGS = ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_X509_TRUSTED_FIRST
_TLS_VERSIONS = {ssl.TLSVersion.TLSv1_2: "1.2", ssl.TLSVersion.TLSv1_3: "1.3"}


def tls_settings(connection: Connection) -> dict[str, object] | None:
    """Return a connection's TLS settings, or ``None`` if it does not use TLS.

    Raises:
        NotNativeError: the engine does not support a setting.
    """
    if not hasattr(connection, "cert_reqs"):
        return None
    flags = _verify_flags(connection)
    files = {name: getattr(connection, name) for name in ("ca_certs", "ca_path", "certfile", "keyfile")}
    settings = {
        "cert_reqs": _CERT_REQS[connection.cert_reqs],
        "check_hostname": bool(connection.check_hostname),
        "ca_data": connection.ca_data or None,
        "partial_chain": ssl.VERIFY_X509_PARTIAL_CHAIN in flags,
        "strict": ssl.VERIFY_X509_STRICT in flags,
        "min_version": _min_version(getattr(connection, "ssl_min_version", None)),  # redis-py 5.0 has none
        **{name: os.fspath(path) for name, path in files.items() if path},
    }
    return {name: value for name, value in settings.items() if value is not None} | _default_trust()


def _default_trust() -> dict[str, object]:
    """Return the trust store that ``SSLContext.load_default_certs`` would load. The files need not exist yet."""
    paths = ssl.get_default_verify_paths()
    return {
        "default_file": os.environ.get(paths.openssl_cafile_env, paths.openssl_cafile),
        "default_directories": os.environ.get(paths.openssl_capath_env, paths.openssl_capath).split(os.pathsep),
        "default_certificates": _windows_certificates(),
    }


def _windows_certificates() -> list[bytes]:
    """Return the certificates that Windows trusts to authenticate servers. Empty on other platforms."""
    entries: list[Any] = []
    for store in ("CA", "ROOT"):
        with contextlib.suppress(AttributeError, PermissionError):  # only Windows has `enum_certificates`
            entries += cast("Any", ssl).enum_certificates(store)
    return [
        certificate
        for certificate, encoding, purposes in entries
        if encoding == "x509_asn" and (purposes is True or ssl.Purpose.SERVER_AUTH.oid in purposes)
    ]


def _verify_flags(connection: Connection) -> ssl.VerifyFlags:
    flags = _DEFAULT_VERIFY_FLAGS
    for flag in getattr(connection, "ssl_include_verify_flags", None) or ():  # missing in older redis-py versions
        flags |= flag
    for flag in getattr(connection, "ssl_exclude_verify_flags", None) or ():
        flags &= ~flag
    if flags & ~_SUPPORTED_VERIFY_FLAGS:
        raise NotNativeError("unsupported setting ssl_include_verify_flags", is_setting=True)
    return flags


def _min_version(version: int | None) -> str | None:
    if version is None:
        return None
    try:
        return _TLS_VERSIONS[ssl.TLSVersion(version)]
    except (KeyError, ValueError):
        raise NotNativeError("unsupported setting ssl_min_version", is_setting=True) from None
