# Settings of an agent.
---
argument_specs:
  main: &agent
    short_description: An Izar agent
    options:
      agent_labels:
        type: dict
        description: Labels that deployments can require.
      agent_log_level:
        type: str
        choices:
          - error
          - warn
          - info
          - debug
          - trace
        description: The least severe level that is logged.
      agent_settings:
        type: dict
        description: More tables for agent.toml.
      agent_environment:
        type: dict
        description: Environment variables of the agent, its workers and its external engines. They must hold no secrets.
      agent_gpu_repair:
        type: bool
        description: Whether to enable izar-gpu.socket, for automatic GPU repair.
      agent_models_dir:
        type: str
        description: A directory for model files, in place of the data directory.
      agent_networks:
        type: list
        elements: str
        description: Networks of the controllers and the other agents; others are blocked.
      agent_within_s:
        type: int
        description: Seconds for running answers to finish before they move or are cut. By default, those that cannot move are awaited.
      agent_drain_s:
        type: int
        description: Seconds for the agent to become empty. By default 600, which start again while answers are finishing.
      agent_accept_outage:
        type: bool
        description: Whether to restart an agent even if a model then has no replica until it has loaded again.
      agent_ready_s:
        type: int
        description: Seconds to become ready after a start.
      agent_certificate:
        type: str
        description: The file name of its certificate on the host.
  renew: *agent
  drain: *agent
  remove: *agent
  gate: *agent
  compare: *agent
  speaker: *agent
  preflight: *agent
  outage: *agent
  follow: *agent
