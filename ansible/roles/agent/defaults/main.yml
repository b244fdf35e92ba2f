# Settings of an agent.
---
# Labels that deployments can require, as in {rack: r7}.
agent_labels: {}
# error, warn, info, debug or trace.
agent_log_level: info
# More tables for agent.toml, as in {engine: {cpus: "0-7"}}. gpu.expected defaults to gpu_expected.
agent_settings: {}
# Environment variables of the agent, its workers and its external engines, as in {NCCL_P2P_DISABLE: 1}. Every user of the
# host can read them, so they must hold no secrets.
agent_environment: {}
# Whether to enable izar-gpu.socket on servers with GPUs. Agents need it for automatic GPU repair, which also needs
# agent_settings: {gpu: {mode: act}} (docs/operating.md).
agent_gpu_repair: false
# Networks of the controllers and the other agents. Default: those in the unit, which are all private networks.
agent_networks: []
# A directory for model files, as in /srv/models. Empty: they are in the data directory.
agent_models_dir: ""
# Before an agent stops: seconds for running answers to finish. Then they move, or are cut if they cannot. Default: they move
# after 30 s, and those that cannot are awaited.
agent_within_s: null
# Seconds for the agent to become empty, or the run fails. Default: 600, which start again while answers are finishing.
agent_drain_s: null
# Whether to restart an agent even if a model then has no replica until it has loaded again (-e agent_accept_outage=true).
# Otherwise such a run is refused.
agent_accept_outage: false
# Seconds after a start until the agent must be connected and the replicas ready.
agent_ready_s: 600
# The file name of its certificate on the host. A controller on the same host uses node.pem.
agent_certificate: "{{ (inventory_hostname in groups['controllers']) | ternary('agent.pem', 'node.pem') }}"
