package web

import (
	"crypto/subtle"
	"net/http"
)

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
