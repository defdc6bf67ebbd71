package plugin

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// namedClaims bounds the claims in a refusal.
const namedClaims = 20

// CheckUninstall returns nil only if Kubernetes shows that no volume of the driver is bound.
func CheckUninstall(ctx context.Context, kubeconfig string) error {
	api, err := kube.Connect(kubeconfig)
	if err != nil {
		return err
	}
	defer api.Close()
	claims, err := api.BoundClaims(ctx, driver.Name)
	if err != nil {
		return fmt.Errorf("cannot tell whether claims use Gabion volumes: %w", err)
	}
	if len(claims) == 0 {
		return nil
	}
	return fmt.Errorf("%w: uninstalling would stop the volumes of %s (%s): delete the claims first, or keep their data and use `helm uninstall --no-hooks`",
		block.ErrInUse, text.Count(len(claims), "claim"), text.FirstFew(claims, namedClaims))
}
