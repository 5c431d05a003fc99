package systemtest

import "regexp"

// denialMessage matches the messages that container engines and registry clients print for a 401 or 403 response.
var denialMessage = regexp.MustCompile(`401 Unauthorized|403 Forbidden|: (?i:unauthorized|denied)\b|access denied|` +
	`authentication required|no basic auth credentials|basic credential not found`)

// IsAccessDenied reports whether a client's error indicates that a registry denied access. Authorization tests use it
// so that they do not pass because of an unrelated failure, such as a stopped daemon or an invalid flag.
func IsAccessDenied(err error) bool {
	return err != nil && denialMessage.MatchString(err.Error())
}
