# Every entry point of the role imports this file first.
#
# A managed host can add facts to any module result. If Ansible injects facts as variables, they override inventory
# variables, including the role's settings, inventory_hostname, ansible_control_path and ansible_sftp_executable. Inside
# a loop, they even override set_fact and --extra-vars. No variable is safe from this, and a role cannot disable fact
# injection itself.
- name: Check that fact injection is disabled
  ansible.builtin.assert:
    that: not lookup('ansible.builtin.config', 'INJECT_FACTS_AS_VARS')
    fail_msg: >-
      Run "export ANSIBLE_INJECT_FACT_VARS=false", or set inject_facts_as_vars = false in ansible.cfg.
      Otherwise a compromised host can override variables and obtain the server token.
    quiet: true
  tags: always
