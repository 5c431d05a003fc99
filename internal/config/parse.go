package config

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/oci"
)

// A parser parses a single value. Its errors describe the accepted values.
type parser[T any] func(text string) (T, error)

var (
	sizePattern = regexp.MustCompile(`^([0-9]{1,18})(\.[0-9]{1,6})? ?([a-zA-Z]*)$`)
	// prefixPattern matches one element of a repository name, as in the OCI distribution specification.
	prefixPattern = regexp.MustCompile(`^[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*$`)
)

// units maps size suffixes to bytes. Suffixes such as G (Docker, systemd) and Gi (Kubernetes) are binary, while
// suffixes such as GB are decimal.
var units = map[string]int64{
	"b":   1,
	"k":   1 << 10,
	"m":   1 << 20,
	"g":   1 << 30,
	"t":   1 << 40,
	"ki":  1 << 10,
	"mi":  1 << 20,
	"gi":  1 << 30,
	"ti":  1 << 40,
	"kb":  1e3,
	"mb":  1e6,
	"gb":  1e9,
	"tb":  1e12,
	"kib": 1 << 10,
	"mib": 1 << 20,
	"gib": 1 << 30,
	"tib": 1 << 40,
}

// parseBytes parses a size such as "1.5GiB". Units are case-insensitive. A unit is required except for "0", because a
// user who writes "50" rarely means 50 bytes.
func parseBytes(text string) (int64, error) {
	if text == "0" {
		return 0, nil
	}

	match := sizePattern.FindStringSubmatch(text)
	if match != nil {
		if unit, ok := units[strings.ToLower(match[3])]; ok {
			number, err := strconv.ParseFloat(match[1]+match[2], 64)
			if total := number * float64(unit); err == nil && total <= math.MaxInt64/2 {
				if match[2] == "" { // avoid float64 rounding for integers
					whole, _ := strconv.ParseInt(match[1], 10, 64)
					return whole * unit, nil
				}
				return int64(total), nil
			}
		}
	}

	return 0, fmt.Errorf("%q is not a valid size: expected a number with a unit, such as 64MiB or 100GB", text)
}

// parseRate parses a number of bytes per second. It rejects units with a lowercase b, which usually means bits.
func parseRate(text string) (int64, error) {
	if strings.Contains(text, "b") {
		return 0, fmt.Errorf("%q is not a valid rate: a lowercase b means bits, but rates are in bytes per second, "+
			"such as 12.5MB for 100 Mbit/s", text)
	}
	return parseBytes(text)
}

// A diskShare is a size expressed either in bytes or as a percentage of the disk. At most one field is nonzero.
type diskShare struct {
	bytes   int64
	percent float64
}

// of returns the share in bytes, given the total size of the disk.
func (s diskShare) of(diskBytes int64) int64 {
	if s.percent == 0 {
		return s.bytes
	}
	return int64(math.Floor(float64(diskBytes) / 100 * s.percent))
}

// String formats the share in the syntax that parseShare accepts.
func (s diskShare) String() string {
	if s.percent != 0 {
		return strconv.FormatFloat(s.percent, 'g', -1, 64) + "%"
	}
	return formatBytes(s.bytes)
}

// parseShare parses a size in bytes or a percentage of the disk. A percentage must be greater than 0 and at most 100.
func parseShare(text string) (diskShare, error) {
	if number, ok := strings.CutSuffix(text, "%"); ok {
		percent, err := strconv.ParseFloat(strings.TrimSpace(number), 64)
		if err != nil || !(percent > 0 && percent <= 100) {
			return diskShare{}, fmt.Errorf(
				"%q is not a valid percentage: must be greater than 0%% and at most 100%%", text)
		}
		return diskShare{percent: percent}, nil
	}

	n, err := parseBytes(text)
	if err != nil {
		return diskShare{}, fmt.Errorf(
			"%q is not a valid size: expected a percentage of the disk, such as 20%%, "+
				"or a number with a unit, such as 100GiB",
			text)
	}
	return diskShare{bytes: n}, nil
}

// formatBytes formats n in the largest binary unit that represents it exactly, such as "64MiB".
func formatBytes(n int64) string {
	for _, unit := range []string{"TiB", "GiB", "MiB", "KiB"} {
		if size := units[strings.ToLower(unit)]; n >= size && n%size == 0 {
			return fmt.Sprintf("%d%s", n/size, unit)
		}
	}
	if n == 0 {
		return "0"
	}
	return fmt.Sprintf("%dB", n)
}

func bytesAtLeast(minimum int64) parser[int64] {
	return func(text string) (int64, error) {
		n, err := parseBytes(text)
		if err == nil && n < minimum {
			err = fmt.Errorf("%s is too small: must be at least %s", text, formatBytes(minimum))
		}
		return n, err
	}
}

func durationAtLeast(minimum time.Duration) parser[time.Duration] {
	return func(text string) (time.Duration, error) {
		d, err := time.ParseDuration(text)
		if err != nil {
			return 0, fmt.Errorf("%q is not a valid duration: expected a value such as 500ms, 10s, 5m or 1h30m", text)
		}
		if d < minimum {
			return 0, fmt.Errorf("%s is too short: must be at least %v", text, minimum)
		}
		return d, nil
	}
}

// zeroOrDurationAtLeast is like durationAtLeast, but also accepts 0.
func zeroOrDurationAtLeast(minimum time.Duration) parser[time.Duration] {
	return func(text string) (time.Duration, error) {
		if d, err := time.ParseDuration(text); err == nil && d == 0 {
			return 0, nil
		}

		d, err := durationAtLeast(minimum)(text)
		if err != nil {
			err = fmt.Errorf("%w, or 0 to disable", err)
		}
		return d, err
	}
}

// intInRange returns a parser for integers from minimum to maximum, inclusive.
func intInRange(minimum, maximum int) parser[int] {
	return func(text string) (int, error) {
		n, err := strconv.Atoi(text)
		if err != nil || n < minimum || n > maximum {
			return 0, fmt.Errorf("invalid value %q: expected a whole number from %d to %d", text, minimum, maximum)
		}
		return n, nil
	}
}

// oneOf returns a parser that accepts the given words. It also accepts Boolean synonyms, such as "true" for "yes" and
// "false" for "off".
func oneOf[T ~string](words ...T) parser[T] {
	return func(text string) (T, error) {
		if slices.Contains(words, T(text)) {
			return T(text), nil
		}

		for _, synonym := range map[string][]T{
			"true":  {"yes"},
			"on":    {"yes"},
			"false": {"no", "off"},
			"off":   {"no"},
		}[text] {
			if slices.Contains(words, synonym) {
				return synonym, nil
			}
		}

		return "", fmt.Errorf("invalid value %q: expected %s", text, alternatives(words))
	}
}

// alternatives formats words as "a, b or c".
func alternatives[T ~string](words []T) string {
	var text strings.Builder
	text.WriteString(string(words[0]))
	for i, word := range words[1:] {
		if i == len(words)-2 {
			text.WriteString(" or " + string(word))
		} else {
			text.WriteString(", " + string(word))
		}
	}
	return text.String()
}

// parseBool accepts true, yes, on, false, no and off, in upper or lower case.
func parseBool(text string) (bool, error) {
	switch strings.ToLower(text) {
	case "true", "yes", "on":
		return true, nil
	case "false", "no", "off":
		return false, nil
	}
	return false, fmt.Errorf("invalid value %q: expected true or false", text)
}

func parseLevel(text string) (slog.Level, error) {
	var level slog.Level
	if _, err := oneOf("debug", "info", "warn", "error")(text); err != nil {
		return level, err
	}
	return level, level.UnmarshalText([]byte(text))
}

// label returns a parser for printable text of at most 64 bytes, the limit for gossip. If required is true, the parser
// rejects empty text.
func label(required bool) parser[string] {
	return func(text string) (string, error) {
		switch {
		case required && text == "":
			return "", errors.New("must not be empty")
		case len(text) > 64:
			return "", fmt.Errorf("%.20q… is %d bytes long: the limit is 64", text, len(text))
		case strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r == 0x7f || r == '\uFFFD' }):
			return "", fmt.Errorf("invalid value %q: expected printable text", text)
		}
		return text, nil
	}
}

// anyText accepts any string without NUL bytes, which are invalid in file names.
func anyText(text string) (string, error) {
	if strings.ContainsRune(text, 0) {
		return "", errors.New("must not contain a null byte")
	}
	return text, nil
}

// listenAddress parses "ip:port". The only host name allowed is localhost, which becomes 127.0.0.1.
func listenAddress(text string) (string, error) {
	if port, ok := strings.CutPrefix(text, "localhost:"); ok {
		text = "127.0.0.1:" + port
	}

	a, err := netip.ParseAddrPort(text)
	if err != nil {
		return "", fmt.Errorf(
			"%q is not a valid listen address: expected ip:port, such as 127.0.0.1:5000, 0.0.0.0:5946 or [::1]:5000",
			text)
	}
	return a.String(), nil
}

// farmListenAddress is like listenAddress, but also accepts ":port" to listen on all addresses. This form makes it easy
// to expose a port by accident, so use farmListenAddress only for listeners that authenticate every caller.
func farmListenAddress(text string) (string, error) {
	if a, err := netip.ParseAddrPort("[::]" + text); err == nil {
		return a.String(), nil
	}
	return listenAddress(text)
}

// hostName parses a host name without a port and converts it to lower case.
func hostName(text string) (string, error) {
	isInvalid := func(r rune) bool { return r <= ' ' || r == 0x7f || strings.ContainsRune(":/,;", r) }
	if text == "" || strings.ContainsFunc(text, isInvalid) {
		return "", fmt.Errorf("%q is not a valid host name: it must not contain a port, path or space", text)
	}
	return strings.ToLower(text), nil
}

// optional wraps parse to also accept the empty string.
func optional[T any](parse parser[T]) parser[T] {
	return func(text string) (value T, err error) {
		if text == "" {
			return value, nil
		}
		return parse(text)
	}
}

// advertiseAddress parses an "ip:port" that other hosts can connect to.
func advertiseAddress(text string) (string, error) {
	a, err := netip.ParseAddrPort(text)
	if err != nil || a.Addr().IsUnspecified() || a.Addr().IsMulticast() {
		return "", fmt.Errorf(
			"%q is not an address that other hosts can reach: expected ip:port, such as 10.0.0.5:5947",
			text)
	}
	return a.String(), nil
}

// seedAddress parses "host[:port]", using the default gossip port if none is given. IPv6 addresses with a port need
// brackets. It does not resolve names.
func seedAddress(text string) (string, error) {
	if ip, err := netip.ParseAddr(text); err == nil {
		return net.JoinHostPort(ip.String(), strconv.Itoa(gossip.DefaultPort)), nil
	}

	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host, port, err = net.SplitHostPort(text + ":" + strconv.Itoa(gossip.DefaultPort))
	}
	number, badPort := strconv.ParseUint(port, 10, 16)
	if err != nil || badPort != nil || number == 0 || host == "" || strings.ContainsAny(host, "/\\@%,;") ||
		strings.ContainsFunc(host, unicode.IsControl) || strings.ContainsFunc(host, unicode.IsSpace) {
		return "", fmt.Errorf("%q is not a valid node address: expected host:port, such as 10.0.0.11:5946", text)
	}

	return net.JoinHostPort(host, port), nil
}

func isHTTP(u *url.URL) bool {
	return u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}

// upstreamURL validates a registry's HTTP or HTTPS URL and returns it without a trailing slash. Errors never include a
// password.
func upstreamURL(text string) (string, error) {
	u, err := url.Parse(text)
	if err != nil || !isHTTP(u) || u.User != nil || u.RawQuery != "" || u.Fragment != "" {
		if strings.Contains(text, "@") {
			text = "[redacted]" // the URL may contain a password
		}
		return "", fmt.Errorf(
			"%q is not a valid upstream URL: use the form https://registry.example.com, without credentials or a query",
			text)
	}

	return strings.TrimSuffix(u.String(), "/"), nil
}

// proxyURL parses the URL of an HTTP or SOCKS5 proxy. Errors do not show the URL, which may hold a password.
func proxyURL(text string) (string, error) {
	u, err := url.Parse(text)
	if err != nil || !slices.Contains([]string{"http", "https", "socks5", "socks5h"}, u.Scheme) || u.Host == "" {
		return "", errors.New("invalid proxy URL: expected a URL such as http://proxy.example.com:3128")
	}
	return u.String(), nil
}

// realmURL parses the URL of a token service. Errors do not show the URL, which may hold a password.
func realmURL(text string) (string, error) {
	u, err := url.Parse(text)
	if err != nil || !isHTTP(u) || u.User != nil || u.Fragment != "" {
		return "",
			errors.New("invalid token service URL: use the form https://auth.example.com/token, without credentials")
	}
	return u.String(), nil
}

// upstreamName validates the name of an upstream and returns it unchanged.
func upstreamName(text string) (string, error) { return text, oci.CheckUpstream(text) }

// maxPrefix is the maximum length of hosted.prefix. A full repository name is limited to 255 bytes.
const maxPrefix = 64

// hostedPrefix validates a hosted.prefix value and returns it unchanged. The prefix must contain a dot, or clients
// would treat it as a Docker Hub namespace.
func hostedPrefix(text string) (string, error) {
	const want = "expected a lowercase name that contains a dot, such as farm.internal"
	switch {
	case len(text) > maxPrefix:
		return "", fmt.Errorf("%.20q… is %d bytes long: the limit is %d", text, len(text), maxPrefix)
	case !prefixPattern.MatchString(text) || !strings.Contains(text, "."):
		return "", fmt.Errorf("%q is not a valid prefix: %s", text, want)
	}

	if _, err := netip.ParseAddr(text); err == nil {
		return "", fmt.Errorf("%q is an IP address: %s", text, want)
	}
	return text, nil
}

// imageName validates an image name in docker pull syntax and returns it unchanged. It does not check that the image's
// registry is a configured upstream.
func imageName(text string) (string, error) {
	anyRegistry := oci.Names{Default: dockerHub, IsSelf: func(string) bool { return true }}
	if _, err := anyRegistry.Image(text); err != nil {
		return "", errors.New("invalid image name: expected a name such as nginx:1 or ghcr.io/org/app:stable")
	}
	return text, nil
}

func absolutePath(text string) (string, error) {
	if !filepath.IsAbs(text) {
		return "", fmt.Errorf("%q is not an absolute path", text)
	}
	return text, nil
}
