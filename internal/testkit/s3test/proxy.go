package s3test

import (
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"time"
)

// Proxy returns another endpoint of the server, which the caller closes. It calls before for each request,
// for example to count or to delay the request.
func (s *Server) Proxy(before func(*http.Request)) *httptest.Server {
	proxy := httputil.NewSingleHostReverseProxy(s.Client.EndpointURL()) // it keeps the host's name, which is signed
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 256, IdleConnTimeout: 5 * time.Second}
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		before(r)
		proxy.ServeHTTP(w, r)
	}))
}
