# Grafana's data source. Give Grafana the password in Vault's rxvision-kv/prometheus, and the region's ca.pem.
apiVersion: 1
datasources:
  - name: rxvision
    type: prometheus
    access: proxy
    url: https://rxvision-prometheus.service.consul:7652
    basicAuth: true
    basicAuthUser: rxvision
    jsonData: { timeInterval: 15s, tlsAuthWithCACert: true }
    secureJsonData:
      basicAuthPassword: $__file{/etc/grafana/rxvision-password}
      tlsCACert: $__file{/etc/grafana/rxvision-ca.pem}
