package kube

import (
	"context"
	"net/http"
)

// TokenStatus is the API server's verdict on a token.
type TokenStatus struct {
	Authenticated bool
	// Audiences lists the requested audiences for which the token is valid. An authenticator that
	// ignores audiences leaves it empty.
	Audiences []string
	User      struct {
		Username string
		Extra    map[string][]string
	}
	Error string
}

// ReviewToken asks who holds a token. An error means that the API server gave no verdict.
func (c *Client) ReviewToken(ctx context.Context, token, audience string) (TokenStatus, error) {
	var review struct{ Status TokenStatus }
	err := c.do(ctx, request{
		method: http.MethodPost, path: []string{"apis", "authentication.k8s.io", "v1", "tokenreviews"},
		body: fields{"spec": fields{"token": token, "audiences": []string{audience}}},
	}, &review)
	return review.Status, err
}
