# The job files as a ConfigMap, for ../kubernetes. kustomize reads files only from below a
# kustomization, so this one must be here.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
configMapGenerator:
  - name: gabion-bench-jobs
    files:
      - common.inc
      - fill-1m.fio
      - randread-4k-conns4.fio
      - randread-4k-depth1.fio
      - randread-4k-depth32.fio
      - randrw-4k-depth32.fio
      - randwrite-4k-conns32.fio
      - randwrite-4k-depth1.fio
      - randwrite-4k-depth32.fio
      - randwrite-8k-flush.fio
      - read-128k.fio
      - write-128k.fio
      - write-8k-flush.fio
