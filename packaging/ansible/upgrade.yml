# Gives a running farm a new package or new settings. The first host that does not get ready ends the run.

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
