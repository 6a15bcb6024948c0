# README.md has the secret that these objects need. Run the job again for each release.
apiVersion: batch/v1
kind: Job
metadata: {name: documents-migrate}
spec:
  ttlSecondsAfterFinished: 600
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: migrate
          image: registry.example/documents
          command: [alembic, -c, examples/documents/alembic.ini, upgrade, head]
          envFrom: [{secretRef: {name: documents}}]
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: documents-api}
spec:
  selector: {matchLabels: {app: documents-api}}
  template:
    metadata: {labels: {app: documents-api}}
    spec:
      containers:
        - name: api
          image: registry.example/documents
          command: [uvicorn, "examples.documents.web:api", --host, 0.0.0.0]
          envFrom: [{secretRef: {name: documents}}]
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false}
          resources: {requests: {cpu: 200m, memory: 256Mi}}
          ports: [{containerPort: 8000}]
          readinessProbe: {httpGet: {path: /, port: 8000}}
          livenessProbe: {httpGet: {path: /, port: 8000}, initialDelaySeconds: 20}
---
apiVersion: v1
kind: Service
metadata: {name: documents-api}
spec:
  selector: {app: documents-api}
  ports: [{port: 8000}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: documents-api}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: documents-api}
  minReplicas: 2
  maxReplicas: 10
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: documents-worker}
spec:
  selector: {matchLabels: {app: documents-worker}}
  template:
    metadata: {labels: {app: documents-worker}}
    spec:
      terminationGracePeriodSeconds: 35
      containers:
        - name: worker
          image: registry.example/documents
          command: [taskmq, worker, "examples.documents.tasks:app", --pool, asyncio, --concurrency, "10", --log-format, json]
          envFrom: [{secretRef: {name: documents}}]
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false}
          resources: {requests: {cpu: 200m, memory: 256Mi}}
          livenessProbe: {exec: {command: [taskmq, health]}, periodSeconds: 30, timeoutSeconds: 10}
          readinessProbe: {exec: {command: [taskmq, health, --ready]}, periodSeconds: 30, timeoutSeconds: 10}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: documents-worker}
spec:
  scaleTargetRef: {name: documents-worker}
  minReplicaCount: 1  # workers fire the nightly schedules
  maxReplicaCount: 5
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: sum(taskmq_queue_demand)  # ignores the backlog that waits for the provider's limits
        threshold: "10"  # the concurrency of one worker
---
# The dashboard, which also exports the metric above.
apiVersion: apps/v1
kind: Deployment
metadata: {name: documents-dashboard}
spec:
  replicas: 1
  selector: {matchLabels: {app: documents-dashboard}}
  template:
    metadata: {labels: {app: documents-dashboard}}
    spec:
      volumes: [{name: dashboard, secret: {secretName: documents-dashboard}}]
      containers:
        - name: dashboard
          image: registry.example/documents
          command: [taskmq, web, --app, "examples.documents.tasks:app", --listen, "0.0.0.0:8787", --password-file, /etc/dashboard/people, --insecure]
          envFrom: [{secretRef: {name: documents}}]
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false}
          resources: {requests: {cpu: 200m, memory: 256Mi}}
          env: [{name: TASKMQ_METRICS_TOKEN_FILE, value: /etc/dashboard/metrics-token}]
          volumeMounts: [{name: dashboard, mountPath: /etc/dashboard, readOnly: true}]
          ports: [{containerPort: 8787}]
          readinessProbe: {tcpSocket: {port: 8787}}
          livenessProbe: {tcpSocket: {port: 8787}, initialDelaySeconds: 20}
---
apiVersion: v1
kind: Service
metadata: {name: documents-dashboard}
spec:
  selector: {app: documents-dashboard}
  ports: [{port: 8787}]
---
# The stand-in for the provider.
apiVersion: apps/v1
kind: Deployment
metadata: {name: documents-provider}
spec:
  replicas: 1
  selector: {matchLabels: {app: documents-provider}}
  template:
    metadata: {labels: {app: documents-provider}}
    spec:
      containers:
        - name: provider
          image: registry.example/documents
          command: [uvicorn, "examples.documents.provider:api", --host, 0.0.0.0]
          envFrom: [{secretRef: {name: documents}}]
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false}
          resources: {requests: {cpu: 200m, memory: 256Mi}}
          ports: [{containerPort: 8000}]
          readinessProbe: {tcpSocket: {port: 8000}}
          livenessProbe: {tcpSocket: {port: 8000}, initialDelaySeconds: 20}
---
apiVersion: v1
kind: Service
metadata: {name: documents-provider}
spec:
  selector: {app: documents-provider}
  ports: [{port: 8000}]
