contact_links:
  - name: Report a vulnerability
    url: https://github.com/pullonce/pullonce/security/advisories/new
    about: Report it in private, not as an issue.
