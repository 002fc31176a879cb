"""Uses the console as an operator would. Arguments: the nodes as JSON, and the synapsedb program.

With SYNAPSEDB_TEST_SCREENSHOTS, a picture of each page is saved in that directory.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import psycopg
from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.keys import Keys

NODES = json.loads(sys.argv[1])
DATA = Path(os.environ["SYNAPSEDB_DATA"])
MARKUP = "<img src=x onerror=alert(1)>"
TABLE = f'"{MARKUP}"'
BIG = "9007199254740993"


def connect(node):
    return psycopg.connect(NODES[node - 1]["sql"], autocommit=True)


def eventually(condition):
    deadline = time.monotonic() + 120
    while True:
        try:
            if result := condition():
                return result
        except (psycopg.Error, WebDriverException) as error:
            result = error
        assert time.monotonic() < deadline, f"{result}\n{text()}"
        time.sleep(0.3)


def text():
    return browser.execute_script("return document.body.innerText")


def shows(*words):
    eventually(lambda: all(word in text() for word in words))


def press(xpath):
    """All controls are operated with the keyboard."""
    eventually(lambda: browser.find_element("xpath", xpath).send_keys(Keys.ENTER) or True)


def visit(page, *words):
    press(f"//nav/a[.='{page}']")
    shows(*words)


def act(question):
    press(f"//button[starts-with(@title, '{question}')]")

    def confirm():
        for button in browser.find_elements("css selector", "dialog .primary:enabled"):
            button.send_keys(Keys.ENTER)
        return not browser.find_elements("tag name", "dialog")

    eventually(confirm)


def inspect(name):
    """The page fits a narrow screen, follows the color scheme, and has not turned text into elements."""
    assert not browser.find_elements("css selector", "main img")
    colors = set()
    for width, scheme in [(360, "dark"), (1280, "light")]:
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
        assert browser.execute_script("return document.documentElement.scrollWidth") <= width, name
        colors.add(browser.execute_script("return getComputedStyle(document.body).backgroundColor"))
        if directory := os.environ.get("SYNAPSEDB_TEST_SCREENSHOTS"):
            browser.save_screenshot(f"{directory}/{name}-{scheme}.png")
    assert len(colors) == 2


def overview():
    shows("3 of 3", "Primary\nNode 1")
    labels = "//table[.//th[4][.='Zone']]//tr[*[1][.='Node 3']][*[4][.='eu-west-1a']][*[5][.='100']]"
    eventually(lambda: browser.find_elements("xpath", labels))
    press("//button[@title='Drain node 3?']")
    browser.switch_to.active_element.send_keys(Keys.ESCAPE)
    focused = browser.switch_to.active_element
    eventually(lambda: "L" in browser.find_element("css selector", ".series").get_attribute("d"))
    assert browser.switch_to.active_element == focused and focused.text == "Drain"
    act("Drain node 3")
    shows("drained")
    inspect("overview")
    act("Return node 3")
    act("Make node 2 the primary")
    shows("Primary\nNode 2")
    visit("History", "node 2 became the primary through a switchover")
    inspect("history")


def replication():
    one, two, three = map(connect, [1, 2, 3])
    one.execute(f"create table {TABLE} (id bigint primary key, v text); insert into {TABLE} values ({BIG})")
    for session in [two, three]:
        eventually(lambda session=session: session.execute(f"table {TABLE}").fetchone())
    with one.transaction(), two.transaction():
        one.execute(f"update {TABLE} set v = 'first {MARKUP}'")
        two.execute(f"update {TABLE} set v = 'second secret'")
    three.execute(f"set session_replication_role = replica; alter table {TABLE} add constraint odd check (id <> 2)")
    one.execute(f"insert into {TABLE} values (2, 'rejected secret')")
    visit("Replication", "to node 3", "public.earlier", BIG, "rejected secret")
    press(f"//summary[contains(., '{BIG}')]")
    shows(f"first {MARKUP}", "second secret")
    inspect("replication")

    # Under another name, the browser counts as remote.
    browser.get(NODES[0]["http"].replace("127.0.0.1", "console.test") + "#replication")
    shows(MARKUP, "public.earlier", "Sign in with the API token")
    for route in ["conflicts", "quarantine"]:
        body = browser.execute_script(f"return (await fetch('/nodes/3/replication/{route}')).text()")
        assert "table_name" in body and "secret" not in body and BIG not in body, body
    press("//button[.='Retry']")
    token = (DATA / "node-1/secrets/http.token").read_text().strip()
    for typed, result in [("wrong", "not valid"), (f" {token} ", "rejected secret")]:
        field = browser.find_element("css selector", "dialog input")
        field.clear()
        field.send_keys(typed, Keys.ENTER)
        shows(result)
    press("//button[.='Retry']")
    press("//dialog//button[.='Retry']")
    shows("still cannot be applied")
    three.execute(f"alter table {TABLE} drop constraint odd")
    press("//dialog//button[.='Retry']")
    shows("No changes are quarantined")
    browser.get(NODES[0]["http"])


def transactions_and_jobs():
    holder, waiter, outcome = connect(3), connect(3), []
    holder.execute("begin; select pg_advisory_xact_lock(1)")
    connect(1).execute("begin; prepare transaction 'order-17'")

    def wait():
        try:
            waiter.execute(f"select pg_advisory_xact_lock(1) -- {MARKUP}")
        except psycopg.Error as error:
            outcome.append(error.sqlstate)

    threading.Thread(target=wait, daemon=True).start()
    visit("Transactions", "blocked by", f"-- {MARKUP}", "order-17", "Cancel statement")
    inspect("transactions")
    act(f"Cancel the statement of process {waiter.info.backend_pid} ")
    eventually(lambda: outcome == ["57014"])
    connect(1).execute("rollback prepared 'order-17'")
    holder.close()

    (DATA / "001_slow.sql").write_text("select 1; select pg_sleep(600);")
    migration = subprocess.Popen([sys.argv[2], "schema", "apply", DATA / "001_slow.sql"], stderr=subprocess.DEVNULL)
    visit("Jobs", "001_slow", "50%")
    inspect("jobs")
    act("Cancel job")
    shows("cancelled")
    migration.wait()


def backups_and_shards():
    visit("Backups", "Nothing can be recovered yet")
    act("Take a backup")
    shows("full")

    def has_range():
        subprocess.run([sys.argv[2], "backup", "point", f"p{time.monotonic_ns()}"], check=False)
        browser.refresh()
        shows("below: restore points")
        return browser.find_elements("css selector", ".timeline rect.good")

    eventually(has_range)
    inspect("backups")
    eventually(lambda: connect(2).execute("select synapsedb.distribute(%s, 'id')", [TABLE]))
    visit("Shards", MARKUP)
    assert len(browser.find_elements("css selector", ".shards li")) == 64
    inspect("shards")


def nodes_go_down():
    visit("Overview", "3 of 3")
    os.kill(NODES[2]["pid"], signal.SIGKILL)
    shows("Degraded", "2 of 3", "Node 3 does not respond", "partly stale")
    inspect("degraded")
    visit("Replication", "public.earlier", "down")
    os.kill(NODES[0]["pid"], signal.SIGKILL)
    shows("the data is stale", "stale since", "public.earlier")
    inspect("stale")
    press("//a[.='Open node 2']")
    eventually(lambda: browser.current_url.startswith(NODES[1]["http"]))
    shows(BIG)


options = webdriver.ChromeOptions()
for option in ["headless", "no-sandbox", "disable-dev-shm-usage", "disable-gpu", "no-proxy-server"]:
    options.add_argument(f"--{option}")
options.add_argument("--host-resolver-rules=MAP console.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
with webdriver.Chrome(service=Service("/usr/bin/chromedriver"), options=options) as browser:
    browser.get(NODES[0]["http"])
    for scenario in [overview, replication, transactions_and_jobs, backups_and_shards, nodes_go_down]:
        scenario()
        errors = [entry for entry in browser.get_log("browser") if entry["source"] in ("javascript", "security")]
        assert not errors, errors
