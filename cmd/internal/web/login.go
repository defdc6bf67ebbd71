package web

import (
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"net/http"
	"strings"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/keytext"
	"github.com/gabion-storage/gabion/internal/text"
)

// minPassword is the only defence against guessing. A limit on attempts would let anyone lock the
// page, because all users may share the address of a proxy.
const minPassword = 16 // characters

const maxPasswordFile = 1 << 20

// readPassword is called for every request, so that a new password applies at once.
func readPassword(file string) (string, error) {
	content, err := text.ReadBytes(file, maxPasswordFile)
	if err != nil {
		return "", fmt.Errorf("--password-file: %w: %w", block.ErrInvalid, err)
	}
	password, err := parsePassword(string(content))
	if err != nil {
		return "", fmt.Errorf("--password-file %s: %w", file, err)
	}
	return password, nil
}

// parsePassword accepts only what a user can type into a browser's prompt.
func parsePassword(content string) (string, error) {
	password := strings.TrimRight(content, "\r\n")
	var problem string
	switch invisible := keytext.Invisible(password); {
	case invisible != "":
		problem = "has " + invisible
	case !utf8.ValidString(password) || strings.ContainsFunc(password, func(r rune) bool { return r < ' ' }):
		problem = "is not one line of text"
	case utf8.RuneCountInString(password) < minPassword:
		problem = fmt.Sprintf("has fewer than %d characters", minPassword)
	default:
		return password, nil
	}
	return "", fmt.Errorf("%w: the password %s: create one with `openssl rand -base64 18`", block.ErrInvalid, problem)
}

// requireLogin passes on only requests with the password, under any user name.
func requireLogin(file string, next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		password, err := readPassword(file)
		_, given, _ := r.BasicAuth()
		want, got := sha256.Sum256([]byte(password)), sha256.Sum256([]byte(given)) // hides the length
		switch {
		case err != nil: // the cause would tell a stranger about the password
			http.Error(w, "the password file is unusable: restart `gabion ui` to see why", http.StatusServiceUnavailable)
		case r.URL.Path == "/healthz":
			fmt.Fprintln(w, "ok")
		case subtle.ConstantTimeCompare(want[:], got[:]) != 1:
			if !strings.HasPrefix(r.URL.Path, "/api/") { // or the browser would prompt at every poll
				w.Header().Set("WWW-Authenticate", `Basic realm="Gabion", charset="UTF-8"`)
			}
			http.Error(w, "this page needs its password, with any user name", http.StatusUnauthorized)
		default:
			next.ServeHTTP(w, r)
		}
	}
}

// requireSecret passes on only requests whose path starts with the secret, and removes it. A cookie
// would not do: browsers send it to every port of the host.
func requireSecret(secret string, next http.Handler) http.HandlerFunc {
	next, want := http.StripPrefix(secret, next), []byte(secret+"/")
	return func(w http.ResponseWriter, r *http.Request) {
		given := r.URL.Path[:min(len(r.URL.Path), len(want))]
		if subtle.ConstantTimeCompare([]byte(given), want) != 1 {
			http.Error(w, "open the whole address that `gabion ui` printed; it changes at every start", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	}
}
