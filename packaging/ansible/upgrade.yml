# Rolls out a new package or new settings to a running farm. The playbook stops if any host does not become ready.

- name: Update the servers, one at a time
  hosts: pullonce_servers
  serial: 1
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Update the host
      ansible.builtin.include_role:
        name: pullonce
      when: not pullonce_is_new | default(false) # install.yml has just set up the new hosts

- name: Update the agents in batches
  hosts: pullonce_agents:!pullonce_servers
  serial: "{{ pullonce_batch | default('25%') }}"
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Update the host
      ansible.builtin.include_role:
        name: pullonce
      when: not pullonce_is_new | default(false) # install.yml has just set up the new hosts
