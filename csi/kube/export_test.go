package kube

// InPod is Connect with a ServiceAccount's files and the API server's address.
var InPod = inPod
