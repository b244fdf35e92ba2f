# The cause and the remedy, if the models in `agent_stranded` cannot leave an agent that needs a restart.
---
agent_outage: >-
  the agent needs a restart, and these models have no other replica that serves and no room on another agent:
  {{ agent_stranded | join(', ') }}. Add a replica or room on another agent, then run this again. To accept that they do not
  answer until they have loaded again, add -e agent_accept_outage=true
