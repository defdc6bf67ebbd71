package kubetest

import (
	"encoding/json"
	"net/http"
	"strconv"
	"strings"
)

// Serve answers each GET of a URL path with a JSON object, which gets a new resource version. A
// path that ends with "?" and a label selector answers only the requests with that selector.
func (a *API) Serve(path, text string) {
	var o object
	if err := json.Unmarshal([]byte(text), &o); err != nil {
		panic(err)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.serve(path, o)
}

func (a *API) serve(path string, o object) {
	a.version++
	a.served[path] = merge(o, object{"metadata": object{"resourceVersion": strconv.Itoa(a.version)}}).(object)
}

// Fail makes the calls of one URL path fail, or of none if it is empty.
func (a *API) Fail(path string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failing = path
}

// scale patches the replicas of a StatefulSet that Serve stored.
func (a *API) scale(w http.ResponseWriter, r *http.Request) {
	path := strings.TrimSuffix(r.URL.Path, "/scale")
	var patch struct {
		Metadata struct{ ResourceVersion string }
		Spec     object
	}
	metadata, found := a.served[path]["metadata"].(object)
	switch err := json.NewDecoder(r.Body).Decode(&patch); {
	case !found:
		refuse(w, http.StatusNotFound, "NotFound", "statefulsets.apps not found")
	case err != nil:
		refuse(w, http.StatusBadRequest, "BadRequest", "no merge patch")
	case patch.Metadata.ResourceVersion != "" && patch.Metadata.ResourceVersion != metadata["resourceVersion"]:
		refuse(w, http.StatusConflict, "Conflict", "the object has been modified")
	default:
		generation, _ := metadata["generation"].(float64)
		a.serve(path, merge(a.served[path], object{"spec": patch.Spec, "metadata": object{"generation": generation + 1}}).(object))
	}
}
