package registriesconf

import (
	"maps"
	"slices"
	"strings"
)

// httpsPort is the default port, which an image name may state without referring to another registry.
const httpsPort = ":443"

// usualPorts lists the ports on which registry servers commonly listen, apart from httpsPort.
const usualPorts = "80 4567 5000 5001 5002 5005 5050 5443 5555 8000 8080 8081 8082 8083 8443 9443 18443"

// Lookup returns the value for a prefix. If there is no exact match, it returns the value for the most specific
// wildcard, such as *.example.com, or the zero value.
func Lookup[M ~map[string]T, T any](values M, prefix string) T {
	value, found := values[prefix]
	for !found && prefix != "" && !strings.Contains(prefix, "/") {
		_, prefix, _ = strings.Cut(prefix, ".")
		value, found = values["*."+prefix]
	}
	return value
}

// For returns the entry that applies to a result of Prefixes, or nil. For the default port, that may be the entry of
// the registry without a port. The second result is the name that the entry's location must equal unless it redirects.
func (all Entries) For(prefix string) (_ Entry, name string) {
	if all[prefix] == nil {
		prefix = strings.TrimSuffix(prefix, httpsPort)
	}
	return Lookup(all, prefix), prefix
}

// Prefixes returns the prefixes that need a mirror so that it applies to all of a registry's images: the registry, the
// registry with the default port, and Namespaces.
func (all Entries) Prefixes(registry string) []string {
	return append([]string{registry, registry + httpsPort}, all.Namespaces(registry)...)
}

// Namespaces returns the sorted prefixes of the entries that apply to only some of a registry's repositories.
func (all Entries) Namespaces(registry string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(prefix string) bool {
		return !strings.HasPrefix(WithoutDefaultPort(prefix), registry+"/")
	})
}

// WithoutDefaultPort removes port 443 from a prefix.
func WithoutDefaultPort(prefix string) string {
	host, _, _ := strings.Cut(prefix, "/")
	return strings.TrimSuffix(host, httpsPort) + prefix[len(host):]
}

// UsualAddresses returns host with each of the ports on which registry servers commonly listen. See Exemptions.
func UsualAddresses(host string) (addresses []string) {
	for port := range strings.FieldsSeq(usualPorts) {
		addresses = append(addresses, host+":"+port)
	}
	return addresses
}

// Exemptions returns entries that make the engine pull directly from the other registries on host. It selects these
// registries from addresses, and skips any that has an entry in all.
//
// Engines apply the entry for a host to all of its ports. They append the port to the entry's locations, and fail the
// pull if that produces an invalid name. No prefix matches every port, so each port needs an entry.
func (all Entries) Exemptions(host string, addresses []string) (entries []Entry) {
	for _, address := range slices.Compact(slices.Sorted(slices.Values(addresses))) {
		port, isOnHost := strings.CutPrefix(address, host+":")
		isPort := port != "" && strings.Trim(port, "0123456789") == ""
		if !isOnHost || !isPort || address == host+httpsPort || all[address] != nil {
			continue
		}

		entry := Entry{"location": address}
		if Lookup(all, host).IsInsecure() {
			entry["insecure"] = true
		}
		entries = append(entries, entry)
	}
	return entries
}
