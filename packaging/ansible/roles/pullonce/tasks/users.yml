# Applies pullonce_permissions and pullonce_users on one server. The permissions come first, because a user who is added
# to a farm without rules can delete every image.
- name: Check the users and permissions
  ansible.builtin.assert:
    that:
      - pullonce_permissions is none or (pullonce_permissions is mapping and pullonce_permissions | length > 0)
      - pullonce_users is mapping
      - pullonce_users.values() | reject('none') | reject('string') | list == []
      - pullonce_users.values() | reject('none') | reject('match', '[^\\x00-\\x1f\\x7f]{1,72}\\Z') | list == []
    fail_msg: >-
      pullonce_permissions must be null or a map that is not empty. pullonce_users must map each name to null, or to a
      string of 1 to 72 characters without control characters.
    quiet: true

- name: Ask the node for its addresses
  ansible.builtin.uri:
    url: "{{ pullonce_admin_url }}/v1/node"
    use_proxy: false
  register: pullonce_node
  check_mode: false
  failed_when: pullonce_node.status != 200 and not ansible_check_mode # check mode does not start a stopped node

- name: Read the users and permissions
  ansible.builtin.command: p2pctl {{ item }} -o json
  loop: [user ls, user permissions]
  register: pullonce_access
  changed_when: false
  check_mode: false
  when: pullonce_node.status == 200

- name: Apply the differences
  when: pullonce_node.status == 200
  vars:
    pullonce_old_users: "{{ (pullonce_access.results[0].stdout | from_json).users }}"
    pullonce_old_permissions: "{{ (pullonce_access.results[1].stdout | from_json).permissions }}"
    pullonce_wanted_users: "{{ pullonce_users | dict2items | rejectattr('value', 'none') | map(attribute='key') | list }}"
    # Without access control, the node accepts any password.
    pullonce_checked_users: "{{ pullonce_wanted_users | intersect(pullonce_old_users) if pullonce_old_permissions != '' else [] }}"
    pullonce_loopback: >-
      {{ pullonce_node.json.addresses.registry | map('regex_replace', '^(0\.0\.0\.0|\[::\]):', '127.0.0.1:')
         | select('match', '(127\.[0-9.]+|\[::1\]):[0-9]+$') | first }}
  block:
    # The farm never reveals a hash, so only a login shows whether a password has changed.
    - name: Try the passwords of the existing users
      ansible.builtin.uri:
        url: http://{{ pullonce_loopback }}/v2/
        headers: {Host: "{{ pullonce_node.json.hosted.prefix }}"}
        url_username: "{{ item }}"
        url_password: "{{ pullonce_users[item] }}"
        force_basic_auth: true
        follow_redirects: none
        use_proxy: false
        status_code: [200, 401]
      loop: "{{ pullonce_checked_users }}"
      register: pullonce_logins
      until: pullonce_logins.status != 429 # the server limits the rate of logins
      retries: 10
      delay: 2
      check_mode: false
      no_log: true

    - name: Record the pending changes
      ansible.builtin.set_fact:
        pullonce_changes:
          permissions: "{{ pullonce_permissions is not none and pullonce_permissions != pullonce_old_permissions | from_yaml }}"
          removed: "{{ pullonce_users | difference(pullonce_wanted_users) | intersect(pullonce_old_users) }}"
          passwords: "{{ pullonce_wanted_users | difference(pullonce_logins.results | selectattr('status', 'eq', 200) | map(attribute='item')) }}"

    - name: Report the pending changes
      ansible.builtin.debug:
        var: pullonce_changes
      changed_when: true
      when: ansible_check_mode and pullonce_changes.values() | select | list != []

    - name: Set the permissions
      ansible.builtin.command:
        cmd: p2pctl user permissions -
        stdin: "{{ pullonce_permissions | to_nice_yaml(indent=2) }}"
      changed_when: true
      when: pullonce_changes.permissions

    - name: Remove users
      ansible.builtin.command:
        argv: [p2pctl, user, rm, "--", "{{ item }}"]
      loop: "{{ pullonce_changes.removed }}"
      changed_when: true

    - name: Add users and change passwords
      ansible.builtin.command:
        argv: [p2pctl, user, "{{ 'passwd' if item in pullonce_old_users else 'add' }}", "--", "{{ item }}"]
        stdin: "{{ pullonce_users[item] }}"
      loop: "{{ pullonce_changes.passwords }}"
      changed_when: true
      no_log: true
