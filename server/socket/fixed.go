package socket

import "crypto/tls"

// Fixed returns a DialPolicy that never changes. A nil configuration means plain connections.
func Fixed(config *tls.Config) DialPolicy { return fixed{config} }

type fixed struct{ config *tls.Config }

func (f fixed) ClientTLS() (*tls.Config, error) { return f.config.Clone(), nil }
func (fixed) Changed() <-chan struct{}          { return nil }
