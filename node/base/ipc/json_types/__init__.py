"""The types of the JSON objects that packages below `node.agent.api` build, and that commands print.

The fields are stable, and docs/reference/json.md is generated from them and their comments. Import these modules only
under `TYPE_CHECKING`: creating the classes would slow the start of the agent and of every command.
"""
