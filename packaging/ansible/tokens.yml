# Replaces the server token and the agent token. After a failure, run it again: it goes on with the same new tokens.

- name: Give all hosts new tokens
  hosts: pullonce_servers:pullonce_agents
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Require all hosts
      ansible.builtin.assert:
        that: ansible_limit is not defined
        fail_msg: A host that keeps its old token leaves the farm. Run this playbook without --limit.
        quiet: true

    - name: Rotate the tokens
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: rotate
