"""Two sites on servers: installing, joining, upgrading, resizing and restoring them, a new master key, and failures."""

import json
import pathlib
import re

from operations import OTHER
from operator_side import PKI, PLAYBOOK_S, Load, Operator, inventory
from servers import AGENTS, CLIENTS, CONTROL, CONTROLLERS, FAR, SPARE, address, until

NEAR = (*CONTROLLERS, *AGENTS)
ALERTS = pathlib.Path(__file__).resolve().parents[3] / "ansible/roles/monitoring/files/alerts.yml"
UNITS = "izar-controller.socket izar-controller"


def one_inventory_installs_both_sites(proof, *arguments):
    hosts = json.loads(inventory())
    for (node, group, like) in zip(FAR, ("controllers", "agents", "agents"), ("c1", "a1", "a2")):
        proof.servers.create(node)
        proof.servers.admit(node)
        known = hosts["all"]["children"][group]["hosts"]
        known[node] = {**known[like], "ansible_host": address(node), "cluster_site": "far", "pki_api_hosts": [address(node, CLIENTS)]}
    (proof.servers.shared / "hosts.json").write_text(json.dumps(hosts))
    proof.operator.play("site", *arguments)


def a_second_site_joins_under_load(proof):
    """Follows the story in which the first site changes to another authority."""
    external = f"-e cluster_pki_dir={OTHER} -e pki_external=true -e pki_ca_file={OTHER}/other.pem"
    # The same run must repair a file that a disk has damaged: its size and time are unchanged.
    proof.servers.sh("a3", "cd /opt/izar/current && printf x 1<>LICENSE && touch -r README.md LICENSE")
    with Load(proof.operator) as load:
        one_inventory_installs_both_sites(proof, external)
    proof.servers.sh("a3", "cd /opt/izar/current && sha256sum --check --quiet SHA256SUMS")
    agree(proof)
    page = proof.servers.sh("far-c1", "izar metrics")
    missing = [name for name in re.findall("izar_partner_[a-z_]+", ALERTS.read_text()) if f"\n{name}{{" not in page]
    proof.need(not missing, f"no controller measures {missing}")
    return load


def a_power_cut_of_a_whole_site_fails_no_request(proof):
    agree(proof)
    streams = proof.servers.begin(CONTROL, bench(proof, ("c1", "far-c1"), "--duration 20"))
    until("streams run", lambda: proof.status()["running"])
    proof.servers.black_out(NEAR)
    report = json.loads(streams.communicate(timeout=120)[0])
    proof.need(not report["errors"] and not report["read_on"]["different"], report)

    key = proof.servers.json("far-c1", "izar --json keys create")["id"]
    for node in NEAR:
        proof.servers.power_on(node)
    agree(proof)
    proof.need(key in proof.servers.sh("c1", "izar keys list"), "the site has not caught up")
    return f"{report['requests']} answers, resumed: {report['read_on']}; the slowest took {report['latency_ms']['max']:.0f} ms"


def a_full_disk_while_the_partner_is_away_loses_nothing(proof):
    def sh(command):
        return proof.servers.sh("far-c1", command)

    state, start = "/var/lib/izar/controller", f"systemctl reset-failed; systemctl start {UNITS}"
    proof.servers.black_out(CONTROLLERS)
    sh(f"systemctl stop {UNITS} && cp -a {state} /root/state && mount -t tmpfs -o size=400m izar {state} && cp -a /root/state/. {state} && {start}")
    key = until("it decides alone", lambda: json.loads(sh("izar --json keys create")))["id"]
    sh(f"izar keys revoke {key} 2>&1 | grep 'has not confirmed'")
    # The controller's files have spare room and can shrink, so the disk is filled before every round of writes.
    write = (
        f"cat /dev/zero >>{state}/full; timeout 5 sh -c 'while izar keys create; do :; done' >/dev/null; "
        "journalctl --namespace=izar -u izar-controller -o verbose --all --no-pager -p err"
    )
    until("it says why it stops", lambda: "No space left on device" in sh(write))
    sh(f"systemctl stop {UNITS} && rm -r {state}/full /root/state && cp -a {state} /root/state && umount {state}")
    sh(f"rm -r {state} && mv /root/state {state} && {start}")

    for node in CONTROLLERS:
        proof.servers.power_on(node)
    agree(proof)
    proof.servers.sh("c1", f"izar keys list | grep {key} | grep revoked")


def a_restored_site_takes_what_its_backup_lacks_from_the_other(proof):
    key = proof.servers.json("far-c1", "izar --json keys create")["id"]
    proof.servers.sh("far-c1", "install -d -o izar-controller -m 700 /srv/backups")
    proof.operator.play("backup", "--limit far-c1", "-e backup_to=/srv/backups", "-e backup_fetch=/srv/site/backups")
    proof.servers.sh("far-c1", f"izar keys revoke {key}")
    file = proof.servers.sh(CONTROL, "ls /srv/site/backups/*.izarbak")
    proof.operator.play("restore", "--limit far-c1", f"-e restore_file={file}", "-e restore_confirm=yes")
    agree(proof)
    proof.servers.sh("far-c1", f"izar keys list | grep {key} | grep revoked")


def sites_are_upgraded_one_after_the_other(proof):
    proof.operator.unpack(proof.tarballs[1])
    said = proof.operator.refused("upgrade")
    proof.need("Upgrade one after the other" in said, said)
    with Load(proof.operator) as load:
        for nodes in (NEAR, FAR):
            proof.operator.play("upgrade", f"--limit {','.join(nodes)}")
    proof.need(len(proof.upgraded()) == len(NEAR), proof.versions())
    agree(proof)
    return load


def a_site_grows_to_three_controllers_and_back(proof):
    def voting():
        members = proof.servers.json("far-c1", "izar --json controllers list")["controllers"]
        return [member["node"] for member in members if member["stage"] == "voting"]

    file = proof.servers.shared / "hosts.json"
    before = file.read_text()
    hosts = json.loads(before)
    known = hosts["all"]["children"]["controllers"]["hosts"]
    for number, node in enumerate(SPARE, 2):
        proof.servers.create(node)
        proof.servers.admit(node)
        own = {"ansible_host": address(node), "controller_member": number, "pki_api_hosts": [address(node, CLIENTS)]}
        known[node] = known["far-c1"] | own
    file.write_text(json.dumps(hosts))
    for node in SPARE:
        proof.operator.play("add_node", f"-e node={node}")
    proof.need(voting() == ["far-c1", *SPARE], voting())
    until("they answer", lambda: proof.servers.json(CONTROL, bench(proof, SPARE, "--requests 6"))["requests"] == 6)

    # The last one twice, as after an interrupted run.
    for node in (*SPARE, "far-c3"):
        proof.operator.play("remove_node", f"-e node={node}", "-e remove_controller=true")
        left = proof.servers.sh(node, "ls -d /var/lib/izar/controller /etc/credstore*/izar* 2>/dev/null || true")
        proof.need(not left, f"{node} still has {left}")
    file.write_text(before)
    proof.need(voting() == ["far-c1"], voting())
    agree(proof)


def the_master_key_is_replaced_at_both_sites(proof):
    old = proof.servers.sh(CONTROL, f"cat {PKI}/master-key")
    # The secret of a pair is sealed under the master key.
    pair = proof.servers.json("c1", "izar --json keys create --pair")
    with Load(proof.operator) as load:
        # It runs site.yml three times.
        Operator(proof.servers, proof.operator.release, 3 * PLAYBOOK_S).play("rotate_master_key")

    new, retired = (proof.servers.sh(CONTROL, f"cat {PKI}/{file}") for file in ("master-key", "retired-master-key-*"))
    proof.need(new != old == retired, "the old key was not set aside")
    for node in (*CONTROLLERS, "far-c1"):
        # This fails if there is more than one.
        held = "set -- /etc/credstore.encrypted/*master-key; [ $# = 1 ] && systemd-creds decrypt --name=master-key $1 -"
        proof.need(proof.servers.sh(node, held) == new, f"{node} has another key")
        signed = bench(proof, [node], "--requests 6", f"--key {pair['access_key']}:{pair['key']}")
        until(f"{node} accepts the pair", lambda: proof.servers.json(CONTROL, signed)["requests"] == 6)
    agree(proof)
    return load


def bench(proof, nodes, length, client=None):
    client = client or f"--stream --key {proof.key}"
    endpoints = ",".join(f"https://{address(node, CLIENTS)}:8443" for node in nodes)
    return (
        f"{proof.operator.release}/bin/izar --json bench api --endpoint {endpoints} --ca {PKI}/ca.pem "
        f"{client} --prompt-tokens 40 --max-tokens 40 --concurrency 6 --warmup 0 {length}"
    )


def agree(proof):
    """Waits until both sites answer with the same API key, and have the same data."""
    for node in ("c1", "far-c1"):
        until(f"{node} answers", lambda: proof.servers.json(CONTROL, bench(proof, [node], "--requests 6"))["requests"] == 6)
    until("the sites agree", lambda: not any(proof.servers.json("c1", "izar --json sites compare").values()))


STORIES = (
    a_power_cut_of_a_whole_site_fails_no_request,
    a_full_disk_while_the_partner_is_away_loses_nothing,
    a_restored_site_takes_what_its_backup_lacks_from_the_other,
    sites_are_upgraded_one_after_the_other,
    a_site_grows_to_three_controllers_and_back,
    the_master_key_is_replaced_at_both_sites,
)
