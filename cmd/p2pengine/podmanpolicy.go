package main

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/pullonce/pullonce/internal/engine/sigpolicy"
	"github.com/pullonce/pullonce/internal/oci"
)

// podmanPolicies holds each signature policy that Podman may be using.
//
// Podman selects a rule by the name that it pulls, so a pull of the grant name would bypass the rule for the image.
type podmanPolicies []sigpolicy.Policy

// readPodmanPolicies reads those of the files that exist. It fails if there is none, because Podman then either pulls
// nothing or has a policy that p2pengine cannot see.
func readPodmanPolicies(paths []string) (podmanPolicies, error) {
	var policies podmanPolicies
	for _, path := range paths {
		switch policy, err := sigpolicy.Read(path); {
		case err == nil:
			policies = append(policies, policy)
		case !errors.Is(err, fs.ErrNotExist):
			return nil, err
		}
	}

	if len(policies) == 0 {
		return nil, fmt.Errorf("cannot find Podman's signature policy in %q", paths)
	}
	return policies, nil
}

// nameToPull returns the name under which Podman applies the right rule to wanted. That is the grant name only if the
// rules accept any image under both the grant name and the real name.
func (policies podmanPolicies) nameToPull(s setup, wanted oci.Image) string {
	name := s.grantName(wanted)
	for _, policy := range policies {
		usual, rule := realName(policy, s, wanted)
		if rule.Restricts() {
			return usual
		}
		if grantRule, _ := policy.Lookup(s.grantName(wanted)); grantRule.Restricts() {
			name = usual
		}
	}
	return name
}

// realName returns the name by which a user would pull wanted, and its rule. A hosted image has such a name with and
// without the node's port. Of these, it prefers a name that matches a scope, and then a name that is restricted.
func realName(policy sigpolicy.Policy, s setup, wanted oci.Image) (string, sigpolicy.Rule) {
	rule, isDefault := policy.Lookup(wanted.String())
	if !s.isHosted(wanted.Repository) {
		return wanted.String(), rule
	}

	withPort := s.hostedAddress() + "/" + wanted.Repository.Path + "@" + wanted.Digest.String()
	portRule, isPortDefault := policy.Lookup(withPort)
	if !isDefault && (isPortDefault || (rule.Restricts() && !portRule.Restricts())) {
		return wanted.String(), rule
	}
	return withPort, portRule
}

// checkTag returns an error if a policy has a rule for this one tag, which p2pengine's pull by digest has not applied.
func (policies podmanPolicies) checkTag(repository, tag string) error {
	if slices.ContainsFunc(policies, func(p sigpolicy.Policy) bool { return p.RestrictsTag(repository, tag) }) {
		return errors.New("the signature policy has a rule for this tag, which only a pull can apply; pull the tag")
	}
	return nil
}
