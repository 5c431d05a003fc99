# Replaces the tokens after a compromise, which moves the hosts to a new farm. If the playbook fails, run it again: it
# resumes with the same new tokens. For a planned rotation, use rotate.yml.

- name: Replace the tokens on all hosts
  hosts: pullonce_servers:pullonce_agents
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Check that the run includes all hosts
      ansible.builtin.assert:
        that: ansible_limit is not defined
        fail_msg: Run this playbook without --limit. Any host that kept its old token would be disconnected from the farm.
        quiet: true

    - name: Replace the tokens
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: replace_tokens
