package config

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/upstream"
)

// upstreamSettings holds one upstream's settings, including its credentials as they appear in the configuration.
type upstreamSettings struct {
	mirror.Upstream
	credentials            []credential
	username, passwordFile string // used if no entry in credentials matches
}

// A credential is an entry in upstreams.<name>.credentials. It specifies the credentials for repositories that match a
// pattern. Exactly one of passwordFile, dockerConfig, helper and exec is set.
//
// To support another kind of credentials, add a field here, a key in credentialSyntax, a case in credential.source, and
// an implementation of upstream.CredentialSource.
type credential struct {
	match        auth.Pattern // the zero Pattern stands for "*"
	username     string       // used with passwordFile, or with an exec program that prints only a token
	passwordFile string       // path of a file with a password or access token
	dockerConfig string       // path of a Docker config.json
	helper       string       // the NAME in docker-credential-NAME
	exec         []string     // program and its arguments
}

// source returns the CredentialSource for c. host is the upstream's name in Docker's credential files.
func (c credential) source(host string) upstream.CredentialSource {
	switch {
	case c.dockerConfig != "":
		return upstream.DockerConfig(c.dockerConfig, host)
	case c.helper != "":
		return upstream.Helper(c.helper, host)
	case len(c.exec) > 0:
		return upstream.Exec(c.username, c.exec...)
	}
	return upstream.PasswordFile(c.username, c.passwordFile)
}

// rules returns the upstream's credential rules, without reading files or running programs. If username and
// passwordFile are set, they form a final catch-all rule.
func (u *upstreamSettings) rules() []upstream.Rule {
	credentials := u.credentials
	if u.username != "" {
		credentials = append(slices.Clone(credentials), credential{username: u.username, passwordFile: u.passwordFile})
	}

	var rules []upstream.Rule
	for _, c := range credentials {
		if c.match == (auth.Pattern{}) {
			c.match = everyRepository()
		}
		rules = append(rules, upstream.Rule{Match: c.match, Source: c.source(u.dockerHost())})
	}

	return rules
}

// dockerHost returns the name that Docker config files and credential helpers use for the upstream.
func (u *upstreamSettings) dockerHost() string {
	if u.Client.Name == dockerHub {
		return "https://index.docker.io/v1/"
	}
	if at, err := url.Parse(u.Client.URL); err == nil && at.Host != "" {
		return at.Host
	}
	return u.Client.Name
}

func everyRepository() auth.Pattern {
	pattern, err := auth.ParsePattern("*")
	if err != nil {
		panic(err) // the pattern is constant and valid
	}
	return pattern
}

var helperPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

func credentialSyntax() ruleSyntax[credential] {
	return ruleSyntax[credential]{
		listExample: "{match: team/*, username: robot, password_file: /etc/p2pd/robot}",
		ruleExample: "{match: team/*, helper: ecr-login}",
		jsonExample: `[{"match":"team/*","username":"robot","password_file":"/etc/p2pd/robot"}]`,
		check:       checkCredential,
		keys: []ruleKey[credential]{
			{name: "match", set: func(c *credential, texts []string) (err error) {
				c.match, err = auth.ParsePattern(texts[0])
				return err
			}},
			{name: "username", set: func(c *credential, texts []string) error {
				c.username = texts[0]
				if c.username == "" || strings.ContainsFunc(c.username, func(r rune) bool {
					return r == ':' || r < ' '
				}) {
					return errors.New("invalid username: must not be empty or contain a colon")
				}
				return nil
			}},
			{name: "password_file", set: func(c *credential, texts []string) error {
				c.passwordFile = texts[0]
				return checkReadable(c.passwordFile)
			}},
			{name: "docker_config", set: func(c *credential, texts []string) error {
				c.dockerConfig = texts[0]
				return checkReadable(c.dockerConfig)
			}},
			{name: "helper", set: func(c *credential, texts []string) error {
				c.helper = texts[0]
				if !helperPattern.MatchString(c.helper) {
					return errors.New(
						"invalid helper name: use only the part after docker-credential-, such as ecr-login; " +
							"the program must be in $PATH")
				}
				return nil
			}},
			{name: "exec", isList: true, set: func(c *credential, texts []string) error {
				c.exec = texts
				if len(texts) == 0 || texts[0] == "" {
					return errors.New("expected a list containing a program and its arguments")
				}
				return nil
			}},
		},
	}
}

// checkCredential verifies that c has exactly one source of credentials. A username is required with password_file,
// optional with exec, and forbidden otherwise. The returned key identifies the invalid field, or is empty if the error
// applies to the whole rule.
func checkCredential(c credential) (key string, err error) {
	sources := 0
	for _, isSet := range []bool{c.passwordFile != "", c.dockerConfig != "", c.helper != "", c.exec != nil} {
		if isSet {
			sources++
		}
	}

	switch {
	case sources != 1:
		return "", fmt.Errorf(
			"set exactly one of `password_file`, `docker_config`, `helper` or `exec`; this entry sets %d", sources)
	case c.passwordFile != "" && c.username == "":
		return "", errors.New("username is required when password_file is set")
	case c.username != "" && c.passwordFile == "" && c.exec == nil:
		return ".username", errors.New("cannot be combined with `docker_config` or `helper`, which supply the username")
	}

	return "", nil
}
