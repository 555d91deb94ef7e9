---
# The defaults of spore_agent_user and spore_agent_group come from the result. The parameter overrides an earlier
# result, so that only the operator's own values are in the request.
- name: Resolve the account without defaults
  ansible.builtin.include_tasks:
    file: resolve_account.yml
    apply:
      tags: [always]
  vars:
    spore_agent_account: { user: "", group: "" }
