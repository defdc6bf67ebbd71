package process

import (
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// ErrUsage marks an error in the command line, which exits with code 2.
var ErrUsage = errors.New("usage")

// Usagef formats an error that wraps ErrUsage.
func Usagef(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrUsage, fmt.Errorf(format, args...))
}

// CheckServers validates a comma-separated list of HOST:PORT addresses.
func CheckServers(flag, list string) error {
	for address := range strings.SplitSeq(list, ",") {
		_, port, err := net.SplitHostPort(strings.TrimSpace(address))
		if n, notPort := strconv.ParseUint(port, 10, 16); err != nil || notPort != nil || n == 0 {
			return Usagef("%s %.60q: must be HOST:PORT of a server's metadata API, such as 10.0.0.1:7400, or a comma-separated list of them", flag, list)
		}
	}
	return nil
}

// MaxText is the longest text, in bytes, that the metadata service accepts in a report.
const MaxText = 1024

// CheckPath refuses a path that the metadata service would not accept.
func CheckPath(flag, path string) error {
	if len(path) > MaxText || !utf8.ValidString(path) {
		return Usagef("%s %.60q: a path must be valid UTF-8 of at most %d bytes", flag, path, MaxText)
	}
	return nil
}

// CheckName refuses a node or rack name that would be ambiguous in tables and messages.
func CheckName(flag, name string, limit int) error {
	bad := func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) || r == ',' }
	if name == "" || len(name) > limit || !utf8.ValidString(name) || strings.ContainsFunc(name, bad) {
		return Usagef("%s %.60q: a name must be 1 to %d bytes of printable characters, without spaces or commas", flag, name, limit)
	}
	return nil
}
