"""Reload secrets and configuration while the daemon runs, after SIGHUP or `muster config reload`.

`base.config.reloading` decides which changes a running node applies.

If systemd provides the secret as a credential, the daemon cannot read the secret file, and its own
copy dates from its start. Then root passes a changed secret with the command.

A thread reads the configuration, because a long file would hold the daemon's loop. Reloads wait for
each other, so that the last one wins.

An error in the files changes nothing. It is reported to the caller, in the log, among the events,
and in the status until a reload succeeds.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.config.load import CREDENTIAL
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.control.methods import ReloadResult
from muster_protocol.effects import Notify
from muster_protocol.errors import ConfigError, IdentityError, Refused, UsageError

if TYPE_CHECKING:
    from muster.base.config.load import Loaded
    from muster.base.logs import Logger, Threshold
    from muster.base.systemd import Notifier
    from muster.node.node import Node

CREDENTIAL_STAYS: Final = (
    "as systemd provided it at the start; to use a changed /etc/muster/secret, run "
    "`muster config reload` as root, or restart the daemon"
)
NONE_YET: Final = "this node was started without a secret: restart it to use one"


class Reloader(msgspec.Struct, eq=False, kw_only=True):
    """Reloads for one daemon. `read_config` and `read_secrets` are the functions of its start."""

    node: Node
    read_config: Callable[[], Loaded]
    read_secrets: Callable[[Loaded], Keyring | None]
    notifier: Notifier
    logger: Logger
    threshold: Threshold
    _lock: trio.Lock = msgspec.field(default_factory=trio.Lock)
    _passed_keyring: Keyring | None = None
    """The keyring that root passed last; newer than the credential."""
    is_ready: bool = False
    """Whether the start is over. Before that, systemd would take the end of a reload for the
    end of the start."""
    has_early_signal: bool = False
    """SIGHUP came during the start, when the files were already read."""

    async def on_signal(self) -> None:
        """Reload after SIGHUP. Its sender would not learn of a refusal, so during the start this
        only sets `has_early_signal`."""
        self.has_early_signal = not self.is_ready
        if self.is_ready:
            with contextlib.suppress(Refused, UsageError):  # already in log and status
                await self.reload()

    async def reload(self, secrets: Sequence[bytes] = ()) -> ReloadResult:
        """Read and apply secrets and configuration. `secrets`: those of the secret file, from a
        caller that may read it.

        Errors: Refused while the node starts; UsageError for invalid files. Then nothing has
        changed.
        """
        if not self.is_ready:
            reason = "this node is still starting"
            self.node.notify(Notify("config.not.reloaded", fields={"why": reason}))
            raise Refused("timed-out", f"nothing was reloaded: {reason}")
        async with self._lock:
            return await self._reload(secrets)

    async def _reload(self, secrets: Sequence[bytes]) -> ReloadResult:
        self.notifier.reloading()
        try:
            loaded = await self.node.world.offload.run(self.read_config, kind="read")
            return self._apply(loaded, secrets)
        except (ConfigError, IdentityError) as error:
            self.node.refuse_reload(str(error))
            raise UsageError(str(error)) from error
        except Exception as error:  # neither a bad file nor a bug here may end a running daemon
            self.logger.exception("daemon.reload.failed")
            reason = f"internal error: {type(error).__name__}: {error}"
            self.node.refuse_reload(reason)
            raise UsageError(reason) from error
        finally:
            self.notifier.ready()

    def _apply(self, loaded: Loaded, secrets: Sequence[bytes]) -> ReloadResult:
        # Use the present secret file and label, because changing these needs a restart.
        running = self.node.loaded
        is_credential = CREDENTIAL in running.origin("cluster.secret_file")
        if not is_credential:
            passed = None
            keyring = self.read_secrets(running)
        elif secrets:
            passed = Keyring(secrets, label=running.config.cluster.label)
            keyring = passed
        else:
            passed = self._passed_keyring
            keyring = passed or self.read_secrets(running)
        reloaded = self.node.reload(loaded, keyring)
        self._passed_keyring = passed
        self.threshold.set(self.node.config.log.level)
        reason = ""
        if is_credential and not secrets:
            reason = CREDENTIAL_STAYS
        elif secrets and keyring is None:
            reason = NONE_YET
        if reason:
            self.logger.info("secret.not.reloaded", why=reason)
        return ReloadResult(
            applied=list(reloaded.applied),
            waiting=list(reloaded.waiting),
            secrets=list(reloaded.secrets),
            note=f"the secret: {reason}" if reason else "",
        )
