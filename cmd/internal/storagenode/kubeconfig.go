package storagenode

import "github.com/gabion-storage/gabion/cmd/internal/kubetrust"

// KubeTrust holds the options of a server that admits the pods of a Kubernetes cluster.
type KubeTrust struct{ kubetrust.Options }

func (k KubeTrust) enabled() bool { return k.Enabled() }
