"""A banking workload whose clients reconnect after every error, and the checks of its invariants."""

from __future__ import annotations

import itertools
import random
import threading
import time

from sql import Session, SqlError

ACCOUNTS = 20
CLIENTS = 3
RESPONSE_TIMEOUT_SECONDS = 15

SCHEMA = f"""
create table if not exists bank_account (id int primary key, balance bigint not null);
create table if not exists bank_ledger (id bigint primary key, debit int, credit int, amount int);
insert into bank_account select id, 0 from generate_series(1, {ACCOUNTS}) id on conflict do nothing"""

# One statement sees one snapshot, so the result must be empty on any node at any time.
WRONG_BALANCES = """
select id, balance, expected
from bank_account a,
    lateral (select coalesce(sum(case when credit = a.id then amount else -amount end), 0) as expected
             from bank_ledger where a.id in (debit, credit)) l
where balance <> expected"""


class Anomaly(Exception):
    """A wrong result. Unlike an error, it is never retried."""


class TimedSession(Session):
    """A session that disconnects when the server does not respond, as an application with a socket timeout does."""

    timeout_seconds = RESPONSE_TIMEOUT_SECONDS

    def run(self, statement: str) -> list[str]:
        timer = threading.Timer(self.timeout_seconds, self.process.kill)
        timer.start()
        try:
            return super().run(statement)
        finally:
            timer.cancel()


def query(url: str, statement: str) -> list[str]:
    """Runs a statement on a new connection."""
    with TimedSession(url) as session:
        return session.run(statement)


def check_balances(url: str) -> None:
    """Raises Anomaly if a balance contradicts the ledger."""
    if wrong := query(url, WRONG_BALANCES):
        raise Anomaly(f"balances contradict the ledger at {url} (account|balance|expected): {wrong}")


class Bank:
    """Clients that transfer money through the write endpoint until they are stopped."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.acknowledged: list[list[int]] = [[] for _ in range(CLIENTS)]
        self.errors: list[str] = []
        self._ids = itertools.count(time.time_ns() // 1000)
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(log,), daemon=True) for log in self.acknowledged]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def commits(self) -> list[int]:
        """The number of acknowledged transfers of each client."""
        return [len(log) for log in self.acknowledged]

    @property
    def last_error(self) -> str:
        return self.errors[-1] if self.errors else "none"

    def check_complete(self, urls: tuple[str, ...]) -> None:
        """Asserts that the servers have consistent balances and every acknowledged transfer."""
        assert all(self.commits()), self.last_error
        acknowledged = {str(entry) for log in self.acknowledged for entry in log}
        for url in urls:
            check_balances(url)
            assert acknowledged <= set(query(url, "select id from bank_ledger")), url

    def transfer(self, session: Session) -> int:
        """Commits one transfer and returns its ledger id."""
        # Locking in ascending order avoids deadlocks.
        debit, credit = sorted(random.sample(range(1, ACCOUNTS + 1), 2))
        entry, amount = next(self._ids), random.randint(1, 100)
        session.run("begin")
        session.run(f"update bank_account set balance = balance - {amount} where id = {debit}")
        session.run(f"update bank_account set balance = balance + {amount} where id = {credit}")
        session.run(f"insert into bank_ledger values ({entry}, {debit}, {credit}, {amount})")
        session.run("commit")
        return entry

    def _run(self, log: list[int]) -> None:
        while not self._stopped.is_set():
            try:
                with TimedSession(self.url) as session:
                    while not self._stopped.wait(0.1):
                        log.append(self.transfer(session))
            except SqlError as error:
                self.errors.append(str(error))
                self._stopped.wait(0.5)
