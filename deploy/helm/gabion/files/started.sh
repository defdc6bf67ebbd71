# Succeeds 15 s after the server reports that it has started, and otherwise prints what it waits for.
#
# Primaries need that time to mark out the replicas that missed writes during the restart. The
# kubelet runs the readiness probe only afterwards, so updates and drains both wait. minReadySeconds
# would not do: drains ignore it, and so do parallel updates before Kubernetes 1.34.

exec 3<>"/dev/tcp/$POD_IP/7480"
printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3
read -r -t 5 _ status _ <&3
if [[ $status != 200 ]]; then
	tail -n 1 <&3
	exit 1
fi
exec sleep 15
