package access

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/auth"
)

// bcryptHash matches a complete hash. The bcrypt package accepts some truncated hashes, which no password matches.
var bcryptHash = regexp.MustCompile(`^\$2[aby]\$\d\d\$[./A-Za-z0-9]{53}$`)

// maxCost is the highest accepted bcrypt cost. Hashing takes seconds at this cost, and each increment doubles the time.
const maxCost = 16

// ParseHtpasswd parses user:hash lines, as written by `htpasswd -B`, and returns a map from user name to hash. It skips
// empty lines and comments. If there are invalid lines or duplicate users, it returns the valid entries along with an
// error that lists the problems. The error never includes a hash.
func ParseHtpasswd(raw []byte) (map[string]string, error) {
	users := make(map[string]string)
	var problems []error
	lines := bufio.NewScanner(bytes.NewReader(raw))
	for n := 1; lines.Scan(); n++ {
		line := strings.TrimSpace(lines.Text())
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}

		user, hash, _ := strings.Cut(line, ":")
		err := checkUser(user, hash)
		if _, twice := users[user]; err == nil && twice {
			err = fmt.Errorf("user %q appears twice", user)
		}
		if err != nil {
			problems = append(problems, fmt.Errorf("line %d: %w", n, err))
			continue
		}

		users[user] = hash
	}

	return users, errors.Join(append(problems, lines.Err())...)
}

// checkUser returns an error unless the user name is valid and hash is a bcrypt hash with a cost of at most maxCost.
func checkUser(user, hash string) error {
	if err := checkUserName(user); err != nil {
		return err
	}

	isBcrypt := strings.HasPrefix(hash, "$2a$") || strings.HasPrefix(hash, "$2b$") || strings.HasPrefix(hash, "$2y$")
	cost, err := bcrypt.Cost([]byte(hash))
	switch {
	case !isBcrypt:
		return fmt.Errorf("user %q: the password is not hashed with bcrypt: generate the entry with `htpasswd -B`",
			user)
	case strings.Contains(hash, "\r"):
		return fmt.Errorf("user %q: the line ends with a carriage return alone: save the file with LF or CRLF", user)
	case !bcryptHash.MatchString(hash):
		return fmt.Errorf("user %q: the hash is truncated or damaged: it must have 60 characters, and has %d",
			user, len(hash))
	case err != nil:
		return fmt.Errorf("user %q: %w", user, err)
	case cost > maxCost:
		return fmt.Errorf("user %q: bcrypt cost %d would make logins too slow: the maximum is %d",
			user, cost, maxCost)
	}

	return nil
}

// checkUserName returns an error if user is empty, too long or reserved, or contains invalid characters.
func checkUserName(user string) error {
	switch {
	case user == "" || len(user) > 255 || auth.HasControl(user) || !utf8.ValidString(user) ||
		strings.Contains(user, ":"):
		return errors.New("invalid entry: expected one user:hash pair per line")
	case user == WhoAll || user == WhoAnonymous:
		return fmt.Errorf("user %q: this name is reserved for use in access rules", user)
	}
	return nil
}
