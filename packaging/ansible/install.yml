# Installs and configures Pullonce on all hosts in the inventory.

# The initial servers must start together, because none of them becomes ready until it can reach the others.
- name: Set up hosts that are new or not ready
  hosts: pullonce_servers:pullonce_agents
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Check whether the host is already a ready farm member
      ansible.builtin.import_role:
        name: pullonce
        tasks_from: probe

    - name: Set up the host
      ansible.builtin.include_role:
        name: pullonce
      when: pullonce_is_new

- name: Run a rolling update on the remaining hosts
  ansible.builtin.import_playbook: upgrade.yml
