package apiclient

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
)

func TestFirstContactTriesEveryServer(t *testing.T) {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) {
		switch address {
		case "silent":
			<-ctx.Done()
		case "misspelt":
			return nil, errors.New("no such host")
		}
		c, _ := net.Pipe()
		return c, ctx.Err()
	}
	synctest.Test(t, func(t *testing.T) {
		if err := awaitListener(t.Context(), []string{"silent", "up"}, dial); err != nil {
			t.Errorf("the second server is up: %v", err)
		}
		if err := awaitListener(t.Context(), []string{"misspelt"}, dial); !strings.Contains(fmt.Sprint(err), "no such host") {
			t.Errorf("the cause is missing: %v", err)
		}
	})
}
