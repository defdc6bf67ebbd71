package scenario

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

// volumeEvents: a failed device and a file system that turned read-only each cause an event on
// their claim, although nothing asks the plugin for their condition.
func volumeEvents(t *lab.T) {
	var ids, reasons sync.Map // by the name of the PersistentVolume, which its claim shares
	mux := http.NewServeMux()
	mux.HandleFunc("GET /api/v1/persistentvolumes/{name}", func(w http.ResponseWriter, r *http.Request) {
		id, _ := ids.Load(r.PathValue("name"))
		fmt.Fprintf(w, `{"spec": {"csi": {"volumeHandle": %q}, "claimRef": {"namespace": "shop", "name": %q, "uid": "u"}}}`, id, r.PathValue("name"))
	})
	mux.HandleFunc("POST /api/v1/namespaces/shop/events", func(_ http.ResponseWriter, r *http.Request) {
		var e kube.Event
		if json.NewDecoder(r.Body).Decode(&e) == nil {
			t.Logf("event %s: %s", e.Reason, e.Message)
			reasons.Store(e.InvolvedObject.Name, e.Reason)
		}
	})
	api := httptest.NewServer(mux)
	t.Cleanup(api.Close)
	kubeconfig := filepath.Join(t.Dir, "kubeconfig")
	t.Check(os.WriteFile(kubeconfig, fmt.Appendf(nil, `{current-context: c, contexts: [{name: c, context: {cluster: c, user: c}}],
clusters: [{name: c, cluster: {server: %q}}], users: [{name: c, user: {token: t}}]}`, api.URL), 0o600), "the kubeconfig")

	t.LoadDriver()
	t.Server()
	p := t.Plugin("--kubeconfig", kubeconfig, "--kubelet-registration-socket", filepath.Join(t.Dir, "registration.sock"))
	up := func(name string) *lab.Volume {
		v := t.Volume(p, p, lab.VolumeSpec{Name: name, Size: 16 * mib})
		v.Create()
		ids.Store(name, v.ID)
		v.Up("pod")
		return v
	}
	up("healthy")
	up("revoked").Unpublish()
	t.Check(os.WriteFile("/sys/fs/ext4/"+up("damaged").Device()+"/trigger_fs_error", []byte("test"), 0), "causing an ext4 error")
	reason := func(name string) any { r, _ := reasons.Load(name); return r }
	t.Eventually(time.Minute, "both claims have an event", func() bool { return reason("revoked") != nil && reason("damaged") != nil })
	// Kernels differ in whether the mount table shows that ext4 has stopped accepting writes.
	if r := reason("damaged"); r != "FileSystemReadOnly" && r != "FileSystemErrors" || reason("revoked") != "DeviceFailed" || reason("healthy") != nil {
		t.Errorf("the reasons are: damaged %v, revoked %v, healthy %v", r, reason("revoked"), reason("healthy"))
	}
}
