{{- /* Refuses an upgrade that would delete a server or a data node. A template cannot ask the cluster whether it has left. */}}
{{- $counts := dict (include "annulus.name" .) (len .Values.serverIds) }}
{{- range $name, $ring := .Values.rings }}
{{- range $zone, $count := ($ring | default dict).zones }}
{{- $_ := set $counts (include "annulus.append" (list (include "annulus.name" $) $name $zone)) (int $count) }}
{{- end }}
{{- end }}
{{- $accepted := .Values.acceptRemoval | default list }}
{{- range $set, $count := $counts }}
{{- range until $count }}
{{- if has (printf "%s-%d" $set .) $accepted }}
{{- fail (printf "acceptRemoval names the pod %s-%d, which these values keep; lower its count, or take it off the list" $set .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $removed := list }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $set := .metadata.name }}
{{- $labels := .spec.selector.matchLabels | default dict }}
{{- $isOurs := and (eq (get $labels "app.kubernetes.io/name") "annulus") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- if and $isOurs (has (get $labels "app.kubernetes.io/component") (list "server" "node")) }}
{{- range untilStep (get $counts $set | int) (int .spec.replicas) 1 }}
{{- $removed = append $removed (printf "%s-%d" $set .) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $removed }}
{{- if not (has . $accepted) }}
{{- fail (printf "this upgrade would delete the pods %s. First remove each data node with `annulus node drain`, and each server with `annulus cluster remove`. Then add --set 'acceptRemoval={%s}'" (join ", " $removed) (join "," $removed)) }}
{{- end }}
{{- end }}
