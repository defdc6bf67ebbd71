package service

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// TokenReviewer checks Kubernetes ServiceAccount tokens.
type TokenReviewer interface {
	// Review returns ErrPermission unless the token entitles its holder to the identity.
	Review(ctx context.Context, token string, id *metapb.Identity) error
}

// securityAPI is the part of the API that access.Manager implements.
type securityAPI interface {
	GetTLS(context.Context, *metapb.GetTLSRequest) (*metapb.GetTLSResponse, error)
	ConfigureTLS(context.Context, *metapb.ConfigureTLSRequest) (*metapb.Trust, error)
	RotateCA(context.Context, *metapb.RotateCARequest) (*metapb.Trust, error)
	CreateJoinToken(context.Context, *metapb.CreateJoinTokenRequest) (*metapb.CreateJoinTokenResponse, error)
	RevokeJoinTokens(context.Context, *metapb.RevokeJoinTokensRequest) (*metapb.RevokeJoinTokensResponse, error)
	Enroll(context.Context, *metapb.EnrollRequest) (*metapb.EnrollResponse, error)
	IssueCredential(context.Context, *metapb.IssueCredentialRequest) (*metapb.IssuedCertificate, error)
	RenewCredential(context.Context, *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error)
	RevokeCredential(context.Context, *metapb.RevokeCredentialRequest) (*metapb.RevokeCredentialResponse, error)
}
